"""The networks that containers on this node are attached to.

``service`` builds and runs the components, and ``events`` handles updates from the managers.
``networks`` holds the components and queries that the rest of the agent calls. Start reading at
``Connector.attach_reserved`` in ``connector``, which is the path of ``docker run``.

An attach first needs addresses. Where they come from depends on the container:

- ``docker run``: dockerd asks for them before it connects the container. ``Reservations.obtain``
  holds them meanwhile, and the driver then calls ``Connector.attach_reserved``.
- A service's task: they came with the task, and ``Connector.attach_task`` uses them.
- A standalone container of Podman, or ``swarm process run``: ``Connector.attach`` requests them,
  and starts the container's DNS server (``container_dns``) meanwhile.

From step 2 on, all three run ``Connector._connect``:

1. ``allocation``: a manager allocates the addresses and sends them in a task. For a standalone
   container, the node requests that with ``AttachNetwork``.
2. ``local``: for a network's first endpoint on this node, the data plane creates the network,
   and the node joins it in gossip.
3. ``attachment`` builds the endpoint's record, and ``store`` saves it in ``files``.
4. :mod:`agent.policy` installs the container's rules, if the network has a policy. Then
   the endpoint's location is announced, so that other nodes can send packets to it.
5. The data plane connects the container (:mod:`agent.dataplane`), and its ports are published.
6. Its DNS server is started or updated, and its names are announced.

``detacher`` first withdraws an endpoint, and then does the rest in reverse. A network is removed
from the node with its last endpoint. While an endpoint exists, ``editor`` changes its names and its
interface, ``backends`` its task's state, and ``endpoint_ports`` its ports on this host.

What is announced is derived from each endpoint's record and exposure, after every change to them.
``network`` derives the rows of the endpoint table (:mod:`agent.endpoints`), and ``own_entries`` the
gossip entries. ``announcements`` sends the difference to gossip. After a restart, ``unconfirmed``
limits the exposure of tasks that may have ended or been replaced.

Records from other nodes arrive in ``exchange``, which passes them through ``network`` into the same
table. ``absent_peers`` decides how long they outlast their node.

``lans`` shares the names on macvlan and ipvlan networks, which the engine connects by itself.

After a restart, requests begin once the saved state is loaded. ``takeover`` then checks the
networks and containers that no request has needed.

``index`` finds the endpoints of a container or a task.

``ingress`` keeps the node on the ingress network. ``records`` converts an endpoint into
gossip records, and ``operations`` shields changes from a client's disconnection. ``routes`` chooses
the holders of floating addresses and gateway prefixes. ``route_updater`` watches the containers'
addresses and applies that choice.

For tasks, ``current`` says whether the networks run, or their start is stalled.

For container engines, ``gate`` provides the networks while they are running, ``reservations``
holds addresses that have no endpoint yet, and ``expected`` holds the endpoints of tasks that are
about to start. ``service_names`` adds services without tasks to the name table, and ``saved_names``
builds that table without an agent.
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
