"""The link between the host and the ingress network's router, which the routing mesh uses."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from agent.dataplane import names
from agent.dataplane.host.host_forwarding import ForwardingControl
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.plan.objects import MESH, KernelObject, MeshLink, ScopeState, keyed
from agent.dataplane.plan.wanted import WantedNetworks
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import HostError, InvalidArgumentError, NotFoundError
from swarm.linux.netns import in_netns
from swarm.util.ip import IPAddress, IPInterface


class MeshConnection:
    """Maintains the link between the host and the ingress router.

    Attributes:
        address: this node's own IPv4 address on the ingress network.
        problem: the error from the last check, or empty if it succeeded.
    """

    def __init__(
        self, runner: PlanRunner, networks: WantedNetworks, forwarding: ForwardingControl
    ) -> None:
        self._runner = runner
        self._networks = networks
        self._forwarding = forwarding
        self._ends: dict[str, ScopeState] = {}
        self.network_id: str | None = None
        self.address: IPAddress | None = None
        self.problem = ""

    def connect(
        self,
        network_id: str,
        address: IPAddress,
        on_host: Iterable[KernelObject],
        in_router: Iterable[KernelObject],
    ) -> None:
        """Create the link, and configure the given kernel objects at each end."""
        network = self._networks[network_id]
        self._forwarding.enable({subnet.cidr.version for subnet in network.requested.subnets})
        self._ends = {MESH: keyed(on_host), network.router + MESH: keyed(in_router)}
        self.network_id = network_id
        self.address = address
        if self.check().failures:
            raise HostError(self.problem)

    def disconnect(self) -> None:
        self.network_id = None
        self.problem = ""
        self._runner.apply(MESH, {}, self._runner.kernel.observe(MESH, {}))

    def task_addresses(self, network_id: str) -> dict[IPAddress, list[IPInterface]]:
        """Return all addresses of each local task with a published port, by its ingress address."""
        tasks: dict[IPAddress, list[IPInterface]] = {}
        for endpoint in self._networks[network_id].endpoints.values():
            if not (endpoint.mesh_protocols and endpoint.netns):
                continue
            ended = suppress(NotFoundError, InvalidArgumentError)
            with ended, in_netns(endpoint.netns), RouteSocket() as netlink:
                addresses = [address for _, address in netlink.addresses()]
                tasks.update((own.ip, addresses) for own in endpoint.addresses)
        return tasks

    def check(self) -> CheckResult:
        """Check and repair both ends of the link."""
        result = CheckResult()
        observe = self._runner.kernel.observe
        if self.network_id is None or self.network_id not in self._networks:
            return result
        router = self._networks[self.network_id].router
        if (MeshLink, names.MESH_PEER) not in observe(router + MESH, {}):
            self._runner.apply(MESH, {}, observe(MESH, {}))  # Remove a stale link.
        for scope, wanted in self._ends.items():
            result += self._runner.repair(scope, wanted, observe(scope, wanted), create_first=True)
        self.problem = result.problem("cannot configure the link of the routing mesh: {}")
        return result
