"""The entry point through which the rest of the agent uses this node's networks."""

from __future__ import annotations

from agent.dataplane import Dataplane, VxlanCounters
from agent.networks.allocation import Allocations
from agent.networks.attachment import (
    Attachment,
)
from agent.networks.backends import TaskBackends
from agent.networks.connector import Connector
from agent.networks.container_dns import ContainerDns
from agent.networks.detacher import Detacher
from agent.networks.editor import EndpointEditor
from agent.networks.endpoint_ports import EndpointPorts
from agent.networks.expected import ExpectedEndpoints
from agent.networks.local import LocalNetworks
from agent.networks.network import LocalNetwork
from agent.networks.operations import Operations
from agent.networks.reservations import Reservations
from agent.networks.store import EndpointStore
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.hostports import HostPorts


class Networks:
    """The components that work on this node's endpoints, and their combined status.

    Code outside this package should use the queries below instead of reaching into ``local``.

    Attributes:
        local: the networks on this node.
        store: saves endpoints, and locks their containers.
        connector: attaches containers.
        editor: changes the endpoints of connected containers.
        detacher: detaches containers.
        ports: publishes their ports on this host.
        backends: announces how tasks serve.
        host_servers: the host's name servers.
    """

    def __init__(
        self,
        local: LocalNetworks,
        dataplane: Dataplane,
        allocations: Allocations,
        ports: HostPorts,
        clients: ClientFilter,
        dns: ContainerDns,
        operations: Operations,
    ) -> None:
        self._dataplane = dataplane
        self.local = local
        self.clients = clients
        self.dns = dns.service
        self.host_servers = dns.host_servers
        self.reservations = Reservations(allocations)
        self.expected = ExpectedEndpoints()
        self.store = store = EndpointStore(local)
        self.backends = TaskBackends(local, store)
        self.ports = EndpointPorts(local, store, dataplane, ports)
        self.editor = EndpointEditor(local, store, dataplane, allocations, dns, operations)
        self.detacher = Detacher(local, store, dataplane, allocations, dns, operations, ports)
        self.connector = Connector(
            local,
            store,
            dataplane,
            allocations,
            dns,
            operations,
            self.ports,
            self.detacher,
            self.reservations,
            self.expected,
        )

    @property
    def is_catching_up(self) -> bool:
        """Whether work that can wait should give way to the requests that a restart has held up."""
        return not self.local.caught_up.is_set()

    @property
    def is_stalled(self) -> bool:
        """Whether the data plane hangs, so that no endpoint can be attached or detached."""
        return bool(self._dataplane.stalled_seconds)

    @property
    def error(self) -> str:
        """A message that lists all current networking errors, or "" if there are none."""
        errors = [
            *self.ports.errors(),
            self.clients.updates.error,
            *self.local.errors(),
            self._dataplane.unrepaired,
            self._dataplane.key_exchange.error,
        ]
        return "; ".join(error for error in errors if error)

    def attachments(self, container_id: str | None = None) -> list[Attachment]:
        """Return the endpoints on this node, or those of one container, oldest first."""
        return self.local.attachments(container_id)

    def attachment(self, endpoint_id: str) -> Attachment | None:
        """Return an endpoint on this node, or None if there is none with this ID."""
        return self.local.attachment(endpoint_id)

    def sandbox_attachments(self, sandbox: str) -> list[Attachment]:
        """Return the endpoints whose :attr:`Attachment.sandbox` is ``sandbox``, oldest first."""
        return self.local.index.by_sandbox[sandbox]

    def external_endpoints(self, sandbox: str) -> list[Attachment]:
        """Return a namespace's endpoints on networks that are not internal, unless withdrawn."""
        return self.local.external_endpoints(sandbox)

    def network_of(self, attachment: Attachment) -> LocalNetwork:
        """Return the network of an endpoint that is on this node."""
        return self.local.by_id[attachment.network_id]

    def in_use(self) -> list[LocalNetwork]:
        """Return the networks on this node."""
        return self.local.in_use()

    def find(self, reference: str) -> LocalNetwork:
        """Return a network on this node by ID, name or ID prefix.

        Raises:
            SwarmError: see :meth:`LocalNetworks.find`.
        """
        return self.local.find(reference)

    async def counters(self, network_id: str) -> VxlanCounters:
        """Return a network's traffic counters, or zeros if it has just been removed."""
        return await self.local.counters(network_id)

    async def until_restored(self) -> None:
        """Wait until the saved state is loaded, and requests can begin."""
        await self.local.restored.wait()

    def nodes_removed(self, addresses: frozenset[str]) -> None:
        """Drop the entries of removed nodes, given the addresses of all recently removed ones."""
        self.local.exchange.nodes_removed(addresses)

    def task_container(self, task_id: str) -> str:
        """Return the container id of a task's endpoints, or "" if it has none."""
        return next((own.container_id for own in self.local.index.by_task[task_id]), "")
