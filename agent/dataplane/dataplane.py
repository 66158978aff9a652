"""The asynchronous interface of the data plane."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Concatenate, ParamSpec, TypeVar

import structlog

from agent.dataplane import names
from agent.dataplane.drivers import drops
from agent.dataplane.kernel import preflight
from agent.dataplane.kernel.runner import CheckResult
from agent.dataplane.model import (
    DataplaneSettings,
    DataplaneStats,
    EncryptionStatus,
    IpsecKey,
    LocalEndpoint,
    OverlayNetwork,
    PreflightFinding,
    ReconcileFailure,
    ReconcileReport,
    RemoteEndpoint,
    VxlanCounters,
    WantedState,
)
from agent.dataplane.names import HOST
from agent.dataplane.paths import Paths
from agent.dataplane.plan.objects import KernelObject, Sysctl, keyed
from agent.dataplane.reconciler import Reconciler, missing_address
from agent.dataplane.repair import Events, Repairs
from agent.dataplane.worker import Worker
from agent.nft import Table
from agent.nft.keeper import Keeper
from swarm.facts import PathFacts, PeerFacts, ProbeFacts
from swarm.ip import IPAddress, IPNetwork
from swarm.linux.nftables import Nftables

P = ParamSpec("P")
T = TypeVar("T")

log = structlog.get_logger(component="agent.dataplane")


class Dataplane:
    """Implements one node's overlay networks. See the package documentation.

    A call that fails changes nothing. Each can raise HostError (the kernel refused), and those about a network
    NotFoundError (it is not on this node).

    Args:
        settings: the node's settings.
        gone: called in the event loop with the ids of endpoints whose containers have ended without being
            detached. They are already forgotten.
        routes_changed: called in the event loop when the host reaches a subnet that it did not reach before.
        problem_changed: called in the event loop when ``problem`` has changed.

    Attributes:
        problem: why no network can work on this node, with the remedy; empty if nothing is wrong.
    """

    def __init__(
        self,
        settings: DataplaneSettings,
        *,
        gone: Callable[[tuple[str, ...]], None] = lambda _: None,
        routes_changed: Callable[[], None] = lambda: None,
        problem_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._settings = settings
        self._problem_changed = problem_changed
        self._ready = asyncio.Event()
        self._worker = Worker()
        self._call = self._worker.call
        self._paths = Paths(settings, self._worker, self.check)
        events = Events(gone, routes_changed, self._paths.next_probe.clear, self._set_problem)
        self._repairs = Repairs(settings, self._worker, events)
        self._attach_seconds = 0.0
        self.problem = ""

    @property
    def lacks_address(self) -> bool:
        """Whether ``problem`` is that no interface has the data path address."""
        return self.problem == missing_address(self._settings)

    @property
    def fast_path(self) -> str:
        """``on``, or ``off:`` and the reason; empty while the data plane is not running."""
        return self._worker.kernel.fast_path_status if self._worker.reconciler else ""

    @property
    def table_repairs(self) -> Counter[str]:
        """How often the keeper has restored an nftables table, by its owner."""
        return self._worker.reconciler.tables.repairs if self._worker.reconciler else Counter()

    @property
    def unrepaired(self) -> str:
        """What the keeper or the routing mesh cannot restore on the host or in a router; empty if nothing."""
        if self._worker.reconciler is None:
            return ""
        problems = self._worker.reconciler.tables.problems.copy().items()
        shared = (text for (place, _), text in problems if not place.startswith("/"))
        return next(shared, self._worker.reconciler.mesh_problem)

    # --- life cycle --------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve calls until cancelled. The kernel's state stays.

        Raises:
            HostError: the process lacks privileges.
        """
        async with self._worker.running(self._settings):
            try:
                await self.run_in_router(HOST, drops.stop)
                await self._call(Reconciler.read_host_routes)
                await self._call(Reconciler.underlay_changed)
                self._ready.set()
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._repairs.run())
                    group.create_task(self._paths.run())
            finally:
                self._ready.clear()
                self._paths.close()

    async def ready(self) -> None:
        """Wait until calls are served."""
        await self._ready.wait()

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem:
            if problem:
                log.error("dataplane.broken", reason=problem)
            self.problem = problem
            self._problem_changed()

    # --- questions ---------------------------------------------------------------------------

    async def preflight(self) -> tuple[PreflightFinding, ...]:
        """Check what the host supports, and raise limits that are too low.

        Raises:
            HostError: something that every network needs is missing; the text says what helps.
        """
        findings = await self._call(Reconciler.preflight)
        if self._settings.raise_limits:
            limits = {path: str(minimum) for path, minimum in preflight.LIMITS}
            self.keep_sysctls(HOST, limits, are_minimums=True)
        return findings

    async def default_mtu(self, *, encrypted: bool = False) -> int:
        """Return the MTU of containers on networks that do not request another one, in bytes."""
        return await self._call(Reconciler.default_mtu, encrypted=encrypted)

    async def encryption(self) -> EncryptionStatus:
        return await self._call(Reconciler.encryption_status)

    async def counters(self, network_id: str) -> VxlanCounters:
        """Return a network's traffic between this node and others."""
        return await self._call(Reconciler.counters, network_id)

    async def outbound_addresses(self, endpoint_id: str) -> tuple[IPAddress, ...]:
        """Return the addresses of a container's outbound interface, IPv4 first; none without one."""
        return await self._call(Reconciler.outbound_addresses, endpoint_id)

    def stats(self) -> DataplaneStats:
        own = DataplaneStats(
            checks=self._repairs.checks,
            drift=self._repairs.drift,
            failures=self._worker.failures,
            attach_seconds=self._attach_seconds,
        )
        return self._worker.reconciler.stats(own) if self._worker.reconciler else own

    # --- wanted state ------------------------------------------------------------------------

    async def reconcile(self, wanted: WantedState) -> ReconcileReport:
        """Bring the whole node into a state: adopt, attach and remove what is necessary."""
        report = await self._call(Reconciler.reconcile, wanted)
        counts = {
            name: len(getattr(report, name))
            for name in ("adopted", "attached", "gone", "removed", "failed")
        }
        log.info("dataplane.reconciled", operations=report.operations, **counts)
        return report

    async def put_network(self, network: OverlayNetwork) -> None:
        """Create a network's router, or adapt it to changes.

        Raises:
            ConflictError: its VNI or its subnet is in use on this host.
            HostError: the kernel does not support encryption, or the underlay's MTU is too small.
            UnimplementedError: it requests layer 2.
        """
        await self._call(Reconciler.put_network, network)
        log.info("network.put", network=network.id, name=network.name)

    async def remove_network(self, network_id: str) -> None:
        """Remove a network's router, if it exists.

        Raises:
            PreconditionError: endpoints are attached to it.
        """
        await self._call(Reconciler.remove_network, network_id)
        log.info("network.removed", network=network_id)

    async def attach(self, endpoint: LocalEndpoint) -> None:
        """Connect a container; packets pass when this returns.

        Raises:
            NotFoundError: also if the container's namespace does not exist.
            InvalidArgumentError: an address is not one of the network.
            ConflictError: the address, MAC or interface name is in use.
        """
        start = time.perf_counter()
        await self._call(Reconciler.attach, endpoint)
        duration = self._attach_seconds = time.perf_counter() - start
        log.info(
            "endpoint.attached",
            endpoint=endpoint.id[:12],
            network=endpoint.network_id,
            container=endpoint.container,
            milliseconds=round(duration * 1000, 1),
        )

    async def settle(self, endpoint: LocalEndpoint) -> None:
        """Configure an interface that an engine has moved into its container, and add outbound access.

        Raises:
            NotFoundError: the endpoint or its namespace does not exist.
        """
        await self._call(Reconciler.settle, endpoint)

    async def detach(self, endpoint_id: str) -> None:
        """Disconnect a container, if it is attached."""
        await self._call(Reconciler.detach, endpoint_id)
        log.info("endpoint.detached", endpoint=endpoint_id[:12])

    async def put_remote_endpoint(self, endpoint: RemoteEndpoint) -> None:
        """Add or replace a remote endpoint.

        Raises:
            InvalidArgumentError: the record cannot be about that network.
        """
        await self._call(Reconciler.put_remote_endpoint, endpoint)

    async def remove_remote_endpoint(self, network_id: str, ip: IPAddress) -> None:
        await self._call(Reconciler.remove_remote_endpoint, network_id, ip)

    async def set_remote_endpoints(
        self, network_id: str, endpoints: Iterable[RemoteEndpoint]
    ) -> tuple[ReconcileFailure, ...]:
        """Replace all remote endpoints of a network; return the invalid records, which were skipped."""
        invalid = await self._call(Reconciler.set_remote_endpoints, network_id, tuple(endpoints))
        if invalid:
            first = invalid[0].text
            log.warning("peers.invalid", network=network_id, count=len(invalid), first=first)
        return invalid

    async def change_vips(
        self, network_id: str, add: Collection[IPAddress], remove: Collection[IPAddress]
    ) -> None:
        """Change the service addresses that a network's router answers for.

        Raises:
            InvalidArgumentError: an address is in none of its subnets.
        """
        await self._call(Reconciler.change_vips, network_id, tuple(add), tuple(remove))

    async def set_routes(self, network_id: str, routes: Mapping[IPNetwork, IPAddress]) -> None:
        """Route a network's floating addresses and gateways' prefixes through the endpoints with these addresses.

        Those that are left out, or whose endpoint is unknown, are unreachable.
        """
        await self._call(Reconciler.set_routes, network_id, dict(routes))

    async def set_members(self, addresses: Collection[IPAddress], *, complete: bool) -> None:
        """Accept VXLAN packets from these members, and from the nodes of remote endpoints.

        Args:
            addresses: of all known members of the cluster.
            complete: no other member is missing, so packets of all other senders are rejected from now on. After a
                restart, the node also accepts what it did before until then.
        """
        await self._call(Reconciler.set_members, addresses, complete=complete)

    async def set_keys(self, keys: Iterable[IpsecKey]) -> None:
        """Replace the IPsec keys of encrypted networks, at most three, without losing packets.

        Before the first call, associations of an earlier agent stay as they are, and new nodes cannot be reached.
        Without keys, encrypted networks have no connection.

        Raises:
            InvalidArgumentError: there are too many keys, or two with the same lamport time.
        """
        wanted = tuple(keys)
        await self._call(Reconciler.set_keys, wanted, time.monotonic())
        log.info("ipsec.rekeyed", lamport=sorted(key.lamport for key in wanted))

    async def enable_forwarding(self, versions: Collection[int]) -> None:
        """Let the host forward packets of the routing mesh; a host that did not forward drops all others."""
        await self._call(Reconciler.enable_forwarding, versions)

    async def disable_forwarding(self) -> None:
        """Restore the host's forwarding, unless something else needs it."""
        await self._call(Reconciler.disable_forwarding)

    async def connect_mesh(
        self, network_id: str, on_host: Iterable[KernelObject], in_router: Iterable[KernelObject]
    ) -> None:
        """Create and keep the link between the host and the ingress network's router, with these objects at its ends."""
        await self._call(Reconciler.connect_mesh, network_id, keyed(on_host), keyed(in_router))

    async def disconnect_mesh(self) -> None:
        await self._call(Reconciler.disconnect_mesh)

    async def tables(
        self, method: Callable[Concatenate[Keeper, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method of the keeper of nftables tables; its places are those of :meth:`run_in_router`."""
        return await self._call(lambda reconciler: method(reconciler.tables, *args, **kwargs))

    def keep_table(self, place: str, table: Table) -> None:
        """Have the keeper restore a table that the caller has written, without waiting for the worker."""
        self._worker.submit(lambda reconciler: reconciler.tables.adopt(place, table, {}))

    async def run_in_router(self, network_id: str, step: Callable[[Nftables], T]) -> T:
        """Run a function in the worker thread, in the network namespace of a network's router.

        Args:
            network_id: of a network on this node; :data:`HOST`; or the path of a container's network namespace.
            step: gets nftables of that namespace, must not block, and leaves the data plane's objects alone.
        """
        return await self._worker.run_in_router(network_id, step)

    def watch(self, callback: Callable[[str], None]) -> None:
        """Report that another program may have changed a place, after everything there was repaired."""
        self._repairs.watchers.append(callback)

    def keep_sysctls(
        self, network_id: str, values: Mapping[str, str], *, are_minimums: bool = False
    ) -> None:
        """Restore sysctls whenever another program changes them, until their interface or router is gone.

        Args:
            network_id: of a network on this node; empty for the host.
            values: by path below ``/proc/sys``; the caller has set them.
            are_minimums: larger values are right, too.
        """

        def keep(_: Reconciler) -> None:
            add, scope = self._worker.kernel.monitor.sysctls.add, names.router_name(network_id)
            for path, value in values.items():
                add(scope, Sysctl(path=path, value=value), is_minimum=are_minimums)

        self._worker.submit(keep)

    async def destroy(self) -> None:
        """Remove everything of ours from this host."""
        self._repairs.watchers.clear()  # they would restore what is removed
        async with self._paths.paused():
            await self._call(Reconciler.destroy)
        log.info("dataplane.destroyed")

    # --- checks and examination --------------------------------------------------------------

    async def check(self) -> CheckResult:
        """Compare the kernel with the wanted state, repair it, and return what was wrong."""
        return await self._repairs.check()

    async def examine_path(self, endpoint_id: str, ip: IPAddress) -> PathFacts:
        """Return how packets from a local endpoint to an address of its network are sent, and what is wrong.

        Raises:
            NotFoundError: there is no such endpoint.
        """
        return await self._call(Reconciler.examine_path, endpoint_id, ip)

    async def examine_tunnels(self, vteps: Collection[IPAddress]) -> tuple[ProbeFacts, ...]:
        return await self._paths.examine(vteps)

    async def probe_paths(self, *, only_due: bool = False) -> int:
        return await self._paths.probe(only_due=only_due)

    async def peers(self) -> tuple[PeerFacts, ...]:
        return await self._paths.peers()
