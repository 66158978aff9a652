"""The asynchronous interface of the data plane: one worker thread, and the periodic checks."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from typing import Concatenate, Final, ParamSpec, TypeVar

import structlog

from agent.dataplane import drops, firewall, names, preflight
from agent.dataplane.container_monitor import Port
from agent.dataplane.fast_kernel import FastKernel
from agent.dataplane.kernel import Kernel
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
from agent.dataplane.monitor import Topic
from agent.dataplane.mtu import VXLAN_OVERHEAD
from agent.dataplane.names import HOST
from agent.dataplane.objects import OUTBOUND, KernelObject, Sysctl, keyed
from agent.dataplane.path_probe import PathProber, PathResult
from agent.dataplane.reconciler import Reconciler, missing_address
from agent.dataplane.runner import CheckResult
from agent.dataplane.sysctl_monitor import Polled, SysctlMonitor
from agent.nft import Table
from agent.nft.keeper import Keeper
from swarm.errors import PreconditionError, SwarmError
from swarm.facts import PathFacts, PeerFacts, ProbeFacts
from swarm.ip import IPAddress, IPNetwork
from swarm.linux.nftables import Nftables

P = ParamSpec("P")
T = TypeVar("T")

CONTAINERS_PER_STEP: Final = 32
"""Container interfaces that are checked in one step of the worker; an attach waits no longer than that."""

PROBE_PAUSE: Final = 5.0
"""Seconds between two searches for paths that are due for a probe."""
PROBE_INTERVAL: Final = (60.0, 600.0)
"""Seconds between two probes of a path with few and with many other nodes: about one probe a second. If a node has not
answered, a tenth of it."""
SILENT_AFTER: Final = 2
"""Probes without an answer after which a path counts as cut."""

POLL_INTERVAL: Final = 1.0
"""Seconds between two looks at what sends no notifications: sysctls, the routers' files and iptables-legacy."""

CONTAINER_DELAY: Final = 0.5
"""Seconds more before a repair inside a container, where a script often changes the network in several commands."""

RETRY_PAUSE: Final = 0.5
"""Seconds until a failed repair is tried again; doubled each time, up to the check interval."""

log = structlog.get_logger(component="agent.dataplane")


@dataclass(slots=True)
class _Suspects:
    """What other programs may have changed: networks by id, parts of the host, containers' interfaces and namespaces."""

    networks: set[str] = field(default_factory=set)
    topics: set[Topic] = field(default_factory=set)
    ports: set[Port] = field(default_factory=set)
    containers: set[str] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.networks or self.topics or self.ports)


class Dataplane:
    """Implements one node's overlay networks. See the package documentation.

    A call that fails changes nothing. Each can raise HostError (the kernel refused), and those about a network
    NotFoundError (it is not on this node).

    Args:
        settings: the node's settings.
        gone: called in the event loop with the ids of endpoints whose containers have ended without being
            detached. They are already forgotten.
        routes_changed: called in the event loop when the host reaches a subnet that it did not reach before.

    Attributes:
        problem: why no network can work on this node, with the remedy; empty if nothing is wrong.
    """

    def __init__(
        self,
        settings: DataplaneSettings,
        *,
        gone: Callable[[tuple[str, ...]], None] | None = None,
        routes_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._settings = settings
        self._gone = gone
        self._routes_changed = routes_changed
        self._ready = asyncio.Event()
        self._worker: ThreadPoolExecutor | None = None
        self._reconciler: Reconciler | None = None
        self._kernel: FastKernel  # while running
        self._stats = DataplaneStats()
        self._watchers: list[Callable[[str], None]] = []
        self._prober: PathProber | None = None
        self._probing = asyncio.Lock()
        self._tracing = asyncio.Lock()
        self._next_probe: dict[IPAddress, float] = {}
        self._unanswered: Counter[IPAddress] = Counter()  # probes since the last answer
        self._destroying = False
        self.problem = ""

    @property
    def lacks_address(self) -> bool:
        """Whether ``problem`` is that no interface has the data path address."""
        return self.problem == missing_address(self._settings)

    @property
    def fast_path(self) -> str:
        """``on``, or ``off:`` and the reason; empty while the data plane is not running."""
        return self._kernel.fast_path_status if self._reconciler else ""

    @property
    def table_repairs(self) -> Counter[str]:
        """How often the keeper has restored an nftables table, by its owner."""
        return self._reconciler.tables.repairs if self._reconciler else Counter()

    @property
    def unrepaired(self) -> str:
        """What the keeper or the routing mesh cannot restore on the host or in a router; empty if nothing."""
        if self._reconciler is None:
            return ""
        problems = self._reconciler.tables.problems.copy().items()
        shared = (text for (place, _), text in problems if not place.startswith("/"))
        return next(shared, self._reconciler.mesh_problem)

    # --- life cycle --------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve calls until cancelled. The kernel's state stays.

        Raises:
            HostError: the process lacks privileges.
        """
        with ThreadPoolExecutor(max_workers=1, thread_name_prefix="dataplane") as worker:
            loop = asyncio.get_running_loop()
            kernel = self._kernel = await loop.run_in_executor(worker, FastKernel, self._settings)
            self._worker, self._reconciler = worker, Reconciler(self._settings, kernel)
            try:
                await self.run_in_router("", drops.stop)
                await self._call(Reconciler.read_host_routes)
                await self._call(Reconciler.underlay_changed)
                self._ready.set()
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._check_periodically())
                    group.create_task(self._watch(kernel))
                    group.create_task(self._poll(kernel))
                    group.create_task(self._probe_periodically())
            finally:
                self._ready.clear()
                self._close_prober()
                self._worker = self._reconciler = None
                # A cancelled task must not wait here. Leaving the executor's context does.
                worker.submit(kernel.close)

    async def ready(self) -> None:
        """Wait until calls are served."""
        await self._ready.wait()

    async def _call(
        self, method: Callable[Concatenate[Reconciler, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method of the reconciler in the worker thread."""
        worker, reconciler = self._worker, self._reconciler
        if worker is None or reconciler is None:
            raise PreconditionError("the data plane is not running")
        containers = self._kernel.monitor.containers

        def call() -> T:
            try:
                return method(reconciler, *args, **kwargs)
            finally:
                containers.subscribe()

        try:
            return await asyncio.get_running_loop().run_in_executor(worker, call)
        except SwarmError:
            self._stats = replace(self._stats, failures=self._stats.failures + 1)
            raise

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
        return self._reconciler.stats(self._stats) if self._reconciler else self._stats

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
        duration = time.perf_counter() - start
        self._stats = replace(self._stats, attach_seconds=duration)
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
        if self._worker is not None and self._reconciler is not None:
            self._worker.submit(self._reconciler.tables.adopt, place, table, {})

    async def run_in_router(self, network_id: str, step: Callable[[Nftables], T]) -> T:
        """Run a function in the worker thread, in the network namespace of a network's router.

        Args:
            network_id: of a network on this node; :data:`HOST`; or the path of a container's network namespace.
            step: gets nftables of that namespace, must not block, and leaves the data plane's objects alone.
        """
        return await self._call(lambda reconciler: reconciler.run_in_router(network_id, step))

    def watch(self, callback: Callable[[str], None]) -> None:
        """Report that another program may have changed a place, after everything there was repaired."""
        self._watchers.append(callback)

    def keep_sysctls(
        self, network_id: str, values: Mapping[str, str], *, are_minimums: bool = False
    ) -> None:
        """Restore sysctls whenever another program changes them, until their interface or router is gone.

        Args:
            network_id: of a network on this node; empty for the host.
            values: by path below ``/proc/sys``; the caller has set them.
            are_minimums: larger values are right, too.
        """
        if self._worker is not None:
            add, scope = self._kernel.monitor.sysctls.add, names.router_name(network_id)
            for path, value in values.items():
                self._worker.submit(
                    add, scope, Sysctl(path=path, value=value), is_minimum=are_minimums
                )

    async def destroy(self) -> None:
        """Remove everything of ours from this host."""
        self._destroying = True
        self._watchers.clear()  # they would restore what is removed
        try:
            self._close_prober()
            async with self._probing:  # the prober uses a device that is removed
                await self._call(Reconciler.destroy)
        finally:
            self._destroying = False
        log.info("dataplane.destroyed")

    # --- checks ------------------------------------------------------------------------------

    async def check(self) -> CheckResult:
        """Compare the kernel with the wanted state, repair it, and return what was wrong."""
        await self._follow_host()
        steps = [await self._check(Reconciler.check_encryption, time.monotonic())]
        for network_id in await self._call(Reconciler.network_ids):
            steps.append(await self._check_place(network_id, force=False))
            for batch in _batches(await self._call(Reconciler.endpoint_ids, network_id)):
                steps += [await self._check(Reconciler.check_containers, network_id, batch)]
        steps.append(await self._check(lambda _: self._kernel.check_fast_path()))
        steps.append(await self._check_place(HOST, force=False))
        steps.append(await self._check(Reconciler.check_mesh))  # once the tables protect the host
        result = _combined(steps)
        self._report(result)
        await self._update_problem()
        return result

    async def _check_place(self, place: str, *, force: bool = True) -> CheckResult:
        """Check the host or a router with its tables, or the tables in a container."""
        own = CheckResult()
        if place == HOST:
            own = await self._check(Reconciler.check_host)
        elif not place.startswith("/"):
            own = await self._check(Reconciler.check_router, place)
        restored, failures = await self.tables(Keeper.check, place, force=force or own.drift > 0)
        for callback in self._watchers if force or own.drift or restored else ():
            callback(place)
        return replace(own, failures=(*own.failures, *failures))

    async def _follow_host(self) -> bool:
        """Read the host's own configuration; return whether our objects may have to adapt to it."""
        try:
            if new_routes := await self._call(Reconciler.read_host_routes):
                self._routes_changed()
            if new_underlay := await self._call(Reconciler.underlay_changed):
                self._next_probe.clear()
        except SwarmError as error:
            log.warning("host.unreadable", reason=str(error))
            return False
        return new_routes or new_underlay

    async def _update_problem(self) -> None:
        try:
            problem = await self._call(Reconciler.problem)
        except SwarmError as error:
            problem = f"cannot read the host's network configuration: {error}"
        if problem and problem != self.problem:
            log.error("dataplane.broken", reason=problem)
        self.problem = problem

    async def _check(self, method: Callable[..., CheckResult], *args: object) -> CheckResult:
        """Run one step of a check; a failure does not prevent the others."""
        try:
            return await self._call(method, *args)
        except SwarmError as error:
            return CheckResult(failures=(str(error),))

    def _report(self, result: CheckResult) -> None:
        checks, drift = self._stats.checks + 1, self._stats.drift + result.drift
        self._stats = replace(self._stats, checks=checks, drift=drift)
        if result.drift or result.failures:
            log.warning("dataplane.drifted", operations=result.drift, failures=result.failures)
        if result.gone:
            log.info("endpoints.gone", endpoints=[endpoint[:12] for endpoint in result.gone])
            if self._gone is not None:
                self._gone(result.gone)

    async def _check_periodically(self) -> None:
        while True:
            await asyncio.sleep(self._settings.check_interval)
            await self.check()

    async def _poll(self, kernel: Kernel) -> None:
        """Restore sysctls and the routers' files."""
        sysctls = kernel.monitor.sysctls
        while True:
            await asyncio.sleep(max(POLL_INTERVAL, self._settings.repair_delay))
            steps = [await self._check(lambda _: _restore_router_files(kernel))]
            for step in await self._call(lambda _: sysctls.steps()):
                steps += [await self._check(lambda _, due: _restore_sysctls(sysctls, due), step)]
            if (result := _combined(steps)).drift or result.failures:
                self._report(result)

    async def _watch(self, kernel: Kernel) -> None:
        """Repair what the kernel's notifications are about, and try again what fails."""
        suspects, retry = _Suspects(), RETRY_PAUSE
        while True:
            longest = POLL_INTERVAL if kernel.legacy_iptables else self._settings.check_interval
            await _readable(kernel.monitor.fileno(), min(retry, longest) if suspects else longest)
            await asyncio.sleep(self._settings.repair_delay)
            start = time.monotonic()
            try:
                await self._read_notifications(kernel, suspects)
            except SwarmError as error:
                log.warning("notifications.unreadable", reason=str(error))
                continue
            start += CONTAINER_DELAY if suspects.ports else 0
            if await self._repair(suspects) or (retry := 2 * retry) > self._settings.check_interval:
                suspects, retry = _Suspects(), RETRY_PAUSE
            # A program that keeps changing things must not occupy the worker.
            await asyncio.sleep(min(time.monotonic() - start, POLL_INTERVAL))

    async def _read_notifications(self, kernel: Kernel, suspects: _Suspects) -> None:
        (networks, topics), containers = await self._call(
            lambda reconciler: (reconciler.changes(), kernel.monitor.containers.read())
        )
        suspects.networks |= networks
        suspects.topics |= topics
        suspects.ports |= containers.ports
        suspects.containers |= containers.tables

    async def _check_ports(self, ports: Collection[Port]) -> list[CheckResult]:
        """Check the interfaces of some containers."""
        steps = []
        scopes = {scope for scope, _ in ports}
        for network_id in await self._call(Reconciler.network_ids):
            if (router := names.router_name(network_id)) in scopes:
                ids = await self._call(Reconciler.endpoint_ids, network_id)
                for batch in _batches(
                    [each for each in ids if (router, names.port_name(each)) in ports]
                ):
                    steps += [await self._check(Reconciler.check_containers, network_id, batch)]
        for batch in _batches([name for scope, name in ports if scope == OUTBOUND]):
            steps += [await self._check(Reconciler.check_outbound_interfaces, frozenset(batch))]
        return steps

    async def _repair(self, suspects: _Suspects) -> bool:
        """Check some routers, containers and parts of the host; return whether nothing failed."""
        topics = suspects.topics
        steps = []
        if Topic.ANYTHING in topics or Topic.ENCRYPTION in topics:
            steps.append(await self._check(Reconciler.check_encryption, time.monotonic()))
        if Topic.ANYTHING in topics:
            steps.append(await self._check_place(HOST))
        elif Topic.FORWARDING in topics:
            steps.append(await self._check(Reconciler.check_forwarding))
        steps += [await self._check_place(each) for each in suspects.networks | suspects.containers]
        if Topic.ANYTHING in topics or suspects.networks:
            steps.append(await self._check(Reconciler.check_mesh))
        if suspects.ports:
            await asyncio.sleep(CONTAINER_DELAY)
            steps += await self._check_ports(suspects.ports)
        result = _combined(steps)
        if steps:
            self._report(result)
        if Topic.CONFIGURATION in topics and await self._follow_host():
            await self.check()
        elif Topic.CONFIGURATION in topics or Topic.ANYTHING in topics:
            await self._update_problem()
        return not result.failures

    # --- examination -------------------------------------------------------------------------

    async def examine_path(self, endpoint_id: str, ip: IPAddress) -> PathFacts:
        """Return how packets from a local endpoint to an address of its network are sent, and what is wrong.

        Raises:
            NotFoundError: there is no such endpoint.
        """
        return await self._call(Reconciler.examine_path, endpoint_id, ip)

    async def examine_tunnels(self, vteps: Collection[IPAddress]) -> tuple[ProbeFacts, ...]:
        """Probe the paths to nodes now, adapt to the results, and find rules that drop the probes."""
        vteps = [vtep for vtep in vteps if vtep != self._settings.vtep]
        prober = await self._open_prober(vteps)
        if prober is None:
            raise PreconditionError(f"no interface has the tunnel address {self._settings.source}")
        start = time.monotonic()
        results = await _measure(prober, vteps)
        trace = drops.Trace()
        if silent := [vtep for vtep, result in results.items() if result is None]:
            async with self._tracing:
                port = self._settings.port
                with drops.listen() as sock:
                    try:
                        await self.run_in_router("", lambda nft: drops.start(nft, port, silent))
                        results |= await _measure(prober, silent)
                    finally:
                        # The worker starts and stops tracing even if this task is cancelled, twice.
                        stopping = self.run_in_router(
                            "", lambda nft: drops.finish(nft, sock, silent)
                        )
                        trace = await asyncio.shield(stopping)
        device_mtu = await self._call(Reconciler.device_mtu)
        found = []
        for vtep, result in results.items():
            heard = vtep in trace.seen or prober.heard.get(vtep, 0.0) > start
            facts = ProbeFacts(
                vtep=str(vtep),
                device_mtu=device_mtu,
                heard=heard,
                drops=tuple(sorted(trace.drops.get(vtep, ()))),
            )
            if result is not None:
                facts = replace(
                    facts,
                    answered=True,
                    mtu=result.mtu + VXLAN_OVERHEAD[vtep.version],
                    checksum_offload=result.checksum_offload,
                    changed=await self._apply_path_result(vtep, result),
                )
                self._next_probe[vtep] = time.monotonic() + PROBE_INTERVAL[0]
                self._unanswered[vtep] = 0
            found.append(facts)
        return tuple(found)

    # --- path probes -------------------------------------------------------------------------

    async def _probe_periodically(self) -> None:
        while True:
            await asyncio.sleep(PROBE_PAUSE)
            try:
                await self.probe_paths(only_due=True)
            except SwarmError as error:
                log.warning("paths.unprobed", reason=str(error))
                await asyncio.sleep(PROBE_INTERVAL[0])

    async def probe_paths(self, *, only_due: bool = False) -> int:
        """Probe the paths to other nodes, adapt to the results, and return how many nodes answered.

        ``only_due`` leaves out paths that were probed recently.
        """
        async with self._probing:
            prober, answers = await self._open_prober(), 0
            if prober is None:
                return 0
            vteps = sorted(await self._call(Reconciler.vteps), key=lambda ip: ip.packed)
            interval = min(max(PROBE_INTERVAL[0], len(vteps)), PROBE_INTERVAL[1])
            for vtep in vteps:
                now = time.monotonic()
                if only_due and now < self._next_probe.get(vtep, 0.0):
                    continue
                result = await prober.measure(vtep)
                if self._prober is not prober:
                    break  # the device is being removed
                self._next_probe[vtep] = now + interval / (10 if result is None else 1)
                self._unanswered[vtep] = 0 if result is not None else self._unanswered[vtep] + 1
                if result is not None:
                    answers += 1
                    await self._apply_path_result(vtep, result)
            return answers

    async def peers(self) -> tuple[PeerFacts, ...]:
        """Return what the paths to other nodes carry."""
        vteps = await self._call(Reconciler.vteps)
        table = await self.run_in_router("", lambda nft: nft.list_table("inet", names.TUNNEL_TABLE))
        received = firewall.received_bytes(table)
        bypassed = await self._call(lambda _: self._kernel.fast_received_bytes(vteps))
        return tuple(
            PeerFacts(
                vtep=str(vtep),
                silent=self._unanswered[vtep] >= SILENT_AFTER,
                received_bytes=received.get(str(vtep), 0) + bypassed[vtep],
            )
            for vtep in vteps
        )

    async def _open_prober(self, others: Collection[IPAddress] = ()) -> PathProber | None:
        device = await self._call(Reconciler.open_probe_device, others)
        if device is None or self._destroying:
            return None
        if self._prober is None:
            self._prober = PathProber(device)
        return self._prober

    async def _apply_path_result(self, vtep: IPAddress, result: PathResult) -> bool:
        """Adapt the networks to what a path carries; return whether that is new."""
        changed = await self._call(Reconciler.apply_path_result, vtep, result)
        if changed:
            log.warning("path.changed", peer=str(vtep), **asdict(result))
            await self.check()
        return changed

    def _close_prober(self) -> None:
        if self._prober is not None:
            self._prober.close()
            self._prober = None


async def _readable(descriptor: int, seconds: float) -> None:
    """Wait until a descriptor is readable, at most for some seconds."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await readable.wait()
    finally:
        loop.remove_reader(descriptor)


def _batches(items: Sequence[str]) -> list[Sequence[str]]:
    starts = range(0, len(items), CONTAINERS_PER_STEP)
    return [items[start : start + CONTAINERS_PER_STEP] for start in starts]


def _restore_router_files(kernel: Kernel) -> CheckResult:
    return CheckResult(drift=sum(map(kernel.restore_router_file, kernel.monitor.namespaces)))


def _restore_sysctls(sysctls: SysctlMonitor, step: Sequence[Polled]) -> CheckResult:
    wrong, failures = sysctls.read(step), []
    for polled in wrong:
        log.info("sysctl.changed", path=polled.wanted.path, value=polled.text.decode().strip())
        try:
            sysctls.restore(polled)
        except SwarmError as error:
            failures.append(str(error))
    return CheckResult(drift=len(wrong), failures=tuple(failures))


def _combined(steps: Sequence[CheckResult]) -> CheckResult:
    return CheckResult(
        drift=sum(step.drift for step in steps),
        gone=tuple(endpoint for step in steps for endpoint in step.gone),
        failures=tuple(failure for step in steps for failure in step.failures),
    )


async def _measure(
    prober: PathProber, vteps: Collection[IPAddress]
) -> dict[IPAddress, PathResult | None]:
    results = await asyncio.gather(*map(prober.measure, vteps))
    return dict(zip(vteps, results, strict=True))
