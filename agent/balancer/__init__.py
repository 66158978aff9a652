"""Load balancing for services: virtual addresses and published ports, with nftables.

Every node distributes the connections of its own containers, and of the clients that connect to its
ports. A connection keeps its backend, and the backend sees the client's own address.

- :mod:`agent.balancer.balancer`: ``Balancer`` writes services into the kernel. Start here.
- :mod:`agent.balancer.backends`: the backends of each service, and their shares of connections.
- :mod:`agent.balancer.slots`: maintains the list from which a connection takes its backend.
- :mod:`agent.balancer.rules`: the nftables tables for virtual addresses and for published ports.
- :mod:`agent.balancer.planner`: computes incremental changes to these tables.
- :mod:`agent.balancer.turns`: the counters with which a service's backends take turns.
- :mod:`agent.balancer.host_addresses`: tracks the host's IP addresses.
- :mod:`agent.balancer.established`: decides whether established connections continue or are reset.
- :mod:`agent.balancer.connections`: applies that decision, with the next four modules.
- :mod:`agent.balancer.usage`: tells which backends can have connections on this node.
- :mod:`agent.balancer.stale_connections`: finds and deletes outdated conntrack entries.
- :mod:`agent.balancer.reset_rules`: resets clients that wait for an answer.
- :mod:`agent.balancer.challenges`: makes silent clients send a packet.

When a tunnel fails, the balancer learns of it in these steps
(``docs/decisions/0014-liveness-probes.md`` explains the design):

1. ``table`` (:mod:`agent.dataplane.plan.liveness_rules`) builds the rules that report paths in use,
   and answers to liveness probes, through NFLOG.
2. ``Liveness`` (:mod:`agent.dataplane.liveness`) reads those reports and sends the probes.
3. ``Detector.tick`` (:mod:`agent.dataplane.plan.liveness_detector`) decides which probes are due,
   and which paths are unreachable.
4. ``LocalNetworks._update_path_state`` (:mod:`agent.networks.local`) tells each network.
5. ``EndpointTable.set_unreachable`` (:mod:`agent.endpoints`) marks the peer's endpoints and calls
   the watchers, so that the balancer, the routing mesh and ``dnsrr`` answers avoid them.
6. ``stale_connections.delete_stranded`` deletes the conntrack entries of waiting handshakes and UDP
   flows. Their next packet chooses another backend.

:mod:`agent.ports` decides which ports to publish. See also ``docs/networking/load-balancing.md``.
"""

from agent.balancer.backends import Backend
from agent.balancer.balancer import Balancer

__all__ = ["Backend", "Balancer"]
