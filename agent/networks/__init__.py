"""The networks that containers on this node are attached to.

``service`` builds and runs the parts, and ``events`` handles what managers send. ``networks`` has
the path of an attach; each step is one call in ``Networks._attach`` or ``Networks._connect``:

1. ``allocation``: a manager allocates the addresses (``AttachNetwork``) and assigns a task that has them.
   Meanwhile the container's DNS server starts (``container_dns``).
2. ``local``: if this is the first endpoint of the network on this node, the data plane creates the
   network, and the node joins it in gossip.
3. ``attachment``: the record of the endpoint. ``files`` saves it, so that a restarted agent can take it over.
4. :mod:`agent.policy` writes the container's rights into the kernel, if the network has a policy. Then ``exchange``
   publishes where the endpoint is, so that other nodes can already send packets to it.
5. The data plane connects the container (:mod:`agent.dataplane`), and its ports are published.
6. ``network`` and ``exchange`` announce the endpoint in the endpoint table (:mod:`agent.endpoints`) and to other nodes.

A detach does the same in reverse. The last endpoint of a network removes the network from the node.

What other nodes publish arrives in ``exchange``, which passes it to ``network`` and so into the same
table. ``ingress`` keeps every node on the ingress network. ``records``
converts an endpoint into gossip records, ``operations`` completes what a disconnected client has started.
``routes`` chooses the holders of floating addresses and gateways' prefixes; ``route_keeper`` applies that, and follows
containers' addresses.

For container engines, ``gate`` provides the networks while they are running, ``leases`` holds addresses that have no
endpoint yet, and ``expected`` holds the endpoints of tasks that are about to start. ``service_names`` adds services
without tasks to the name table, and ``saved_names`` builds that table without an agent.
"""

from agent.networks.attachment import Attachment, AttachRequest, NetnsOwner, ServiceConfig, Stage
from agent.networks.gate import NetworksGate
from agent.networks.local import LocalNetworks
from agent.networks.network import LocalNetwork
from agent.networks.networks import Networks
from agent.networks.service import NetworkService

__all__ = [
    "AttachRequest",
    "Attachment",
    "LocalNetwork",
    "LocalNetworks",
    "NetnsOwner",
    "NetworkService",
    "Networks",
    "NetworksGate",
    "ServiceConfig",
    "Stage",
]
