"""A table of a network's local and remote endpoints.

Start with ``table``. :mod:`agent.networks` writes it, and DNS, gateway routes, the load balancer,
the routing mesh and the policies watch it. ``remote`` tracks the locations of other nodes'
endpoints for the data plane.
"""

from agent.endpoints.table import Endpoint, EndpointTable, NetworkMember

__all__ = ["Endpoint", "EndpointTable", "NetworkMember"]
