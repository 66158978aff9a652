"""Load balancing for services: virtual addresses and published ports, with nftables.

Every node distributes the connections of its own containers, and of the clients that connect to its
ports. A connection keeps its backend, and the backend sees the client's own address.

- :mod:`agent.balancer.balancer`: ``Balancer`` writes services into the kernel. Start here.
- :mod:`agent.balancer.backends`: the backends of each service, and their shares of connections.
- :mod:`agent.balancer.slots`: maintains the list from which a connection takes its backend.
- :mod:`agent.balancer.rules`: the nftables tables for virtual addresses and for published ports.
- :mod:`agent.balancer.planner`: computes incremental changes to these tables.
- :mod:`agent.balancer.host_addresses`: tracks the host's IP addresses.
- :mod:`agent.balancer.established`: decides whether established connections continue or are reset.
- :mod:`agent.balancer.connections`: applies that decision, with the next four modules.
- :mod:`agent.balancer.usage`: tells which backends can have connections on this node.
- :mod:`agent.balancer.stale_connections`: finds and deletes outdated conntrack entries.
- :mod:`agent.balancer.reset_rules`: resets clients that wait for an answer.
- :mod:`agent.balancer.challenges`: makes silent clients send a packet.

:mod:`agent.ports` decides which ports to publish. See also ``docs/networking/load-balancing.md``.
"""

from agent.balancer.backends import Backend
from agent.balancer.balancer import Balancer

__all__ = ["Backend", "Balancer"]
