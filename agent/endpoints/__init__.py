"""The endpoints of a network, on this node and on others, in one table.

:mod:`agent.networks` writes the table. Names, gateways' routes, load balancer, routing mesh and policy watch it, and the
data plane gets what has changed in its ``remote`` part.
"""

from agent.endpoints.table import Endpoint, EndpointTable, NetworkMember

__all__ = ["Endpoint", "EndpointTable", "NetworkMember"]
