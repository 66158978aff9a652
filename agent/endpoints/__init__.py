"""The endpoints of a network, on this node and on others, in one table.

:mod:`agent.networks` writes the table. Names, gateways' routes, load balancer and routing mesh watch it, and the policy and
the data plane read what has changed in its ``remote`` part.
"""

from agent.endpoints.table import Endpoint, EndpointTable

__all__ = ["Endpoint", "EndpointTable"]
