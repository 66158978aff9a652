"""The asynchronous interface of the data plane."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, Concatenate, ParamSpec, TypeVar

import structlog

from agent.dataplane import remote, takeover
from agent.dataplane.drivers import trace_table
from agent.dataplane.host.underlay import missing_address
from agent.dataplane.kernel import conntrack_usage, preflight
from agent.dataplane.kernel.conntrack_usage import Usage
from agent.dataplane.key_exchange import KeyExchange
from agent.dataplane.liveness import Liveness
from agent.dataplane.model import (
    DataplaneSettings,
    DataplaneStats,
    IpsecKey,
    LocalEndpoint,
    ReconcileFailure,
    RemoteEndpoint,
)
from agent.dataplane.names import HOST_SCOPE
from agent.dataplane.paths import Paths
from agent.dataplane.plan import liveness_rules, timeouts
from agent.dataplane.plan.objects import Sysctl
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.repair import Events, Repairs
from agent.dataplane.worker import Worker
from agent.keeper.kept_socket import KeptSocket
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.nft import Table
from agent.nft.writer import TableWriter
from agent.places import HOST, ContainerNetns, Place
from swarm.errors import NotFoundError
from swarm.reports.problems import Problem, status_message
from swarm.reports.stalls import Part, explain
from swarm.util.ip import IPAddress

P = ParamSpec("P")
T = TypeVar("T")

log = structlog.get_logger(component="agent.dataplane")


def _in_worker(
    method: Callable[Concatenate[Reconciler, P], T],
) -> Callable[Concatenate[Dataplane, P], Coroutine[Any, Any, T]]:
    """Wrap a reconciler method in a coroutine that runs it in the worker thread.

    The caller must not modify the arguments until the call returns.
    """

    async def call(self: Dataplane, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._call(method, *args, **kwargs)

    return call


def _changing_paths(
    method: Callable[Concatenate[Reconciler, P], T],
) -> Callable[Concatenate[Dataplane, P], Coroutine[Any, Any, T]]:
    """Like :func:`_in_worker`, for a method that can change which paths are probed, or how."""

    async def call(self: Dataplane, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await self._call(method, *args, **kwargs)
        finally:
            self.liveness.outdated.set()

    return call


def _in_part(
    select: Callable[[Reconciler], Callable[P, T]],
) -> Callable[Concatenate[Dataplane, P], Coroutine[Any, Any, T]]:
    """Like :func:`_in_worker`, for a method of one of the reconciler's components."""
    return _in_worker(_of_part(select))


def _of_part(
    select: Callable[[Reconciler], Callable[P, T]],
) -> Callable[Concatenate[Reconciler, P], T]:
    """Turn a method of one of the reconciler's components into a function of the reconciler."""
    return lambda node, /, *args, **kwargs: select(node)(*args, **kwargs)


class Dataplane:
    """Implements one node's overlay networks. See the package documentation.

    A call that fails changes nothing. Any call can raise HostError if the kernel rejects a change.
    Calls that name a network raise NotFoundError if it is not on this node.

    Args:
        settings: the node's settings.
        gone: called in the event loop with the ids of endpoints whose containers have ended without
            being detached. They are already forgotten.
        routes_changed: called in the event loop when the host reaches a subnet that it did not
            reach before.
        problem_changed: called in the event loop when ``problem`` has changed.
        esp_socket: keeps encrypted networks receiving while no data plane runs.

    Attributes:
        liveness: knows which other nodes are reachable.
        on_mtu_limit: called with the id of a bridged network whose :meth:`mtu_limit` has changed.
        on_new_mac: called with an endpoint's id and the MAC that its container has given its
            address, after each check until :meth:`settle` has been told of that MAC.
    """

    def __init__(
        self,
        settings: DataplaneSettings,
        *,
        gone: Callable[[tuple[str, ...]], None],
        routes_changed: Callable[[], None],
        problem_changed: Callable[[], None],
        esp_socket: KeptSocket | None = None,
    ) -> None:
        self._settings = settings
        self._problem_changed = problem_changed
        self._ready = asyncio.Event()
        self._worker = Worker(problem_changed)
        self._call = self._worker.call
        events = Events(gone, routes_changed, self._underlay_changed, self._set_problem)
        self._repairs = Repairs(settings, self._worker, events)
        self.liveness = Liveness(settings, self._worker)
        paths = self._paths = Paths(settings, self._worker, self.liveness, self._repairs.check)
        self.check, self.run_in = self._repairs.check, self._worker.run_in
        self.probe_paths, self.examine_tunnels, self.peers = paths.probe, paths.examine, paths.peers
        self.answering = paths.answering
        self.key_exchange = KeyExchange(settings, self._worker, esp_socket)
        self.esp_in_udp = settings.esp_in_udp
        self._attach_seconds = 0.0
        self.on_mtu_limit: Callable[[str], None] = lambda _: None
        self.on_new_mac: Callable[[str, str], None] = lambda *_: None
        self._problem = ""

    @property
    def problem(self) -> str:
        """Why no network can work on this node, with the remedy; empty if nothing is wrong."""
        if self.stalled_seconds:
            stall = explain(Part.DATAPLANE)
            return status_message(stall.text, stall.remedy)
        return self._problem

    @property
    def stalled_seconds(self) -> float:
        """How long the worker thread or libnftables has been stalled, or 0 if it is not."""
        return self._worker.stalled_seconds

    @property
    def adoption_steps(self) -> int:
        """A number that grows while the routers of an earlier agent are being taken over."""
        return self._worker.adoption_steps

    @property
    def lacks_address(self) -> bool:
        """Whether the current problem is that no interface has the data path address."""
        return self.problem == missing_address(self._settings)

    @property
    def fast_path_problem(self) -> Problem | None:
        """The reason why the fast path is off. None if it is on, or the data plane is stopped."""
        return self._worker.kernel.fast_path_problem if self._worker.reconciler else None

    @property
    def fast_path(self) -> str:
        """The fast path's status: ``on``, ``off: REASON``, or empty if the data plane is down."""
        return self._worker.kernel.fast_path_status if self._worker.reconciler else ""

    @property
    def exhausted_key(self) -> int | None:
        """The Lamport time of an exhausted IPsec key, which must be rotated, or None."""
        return self._worker.reconciler.encryption.exhausted_key if self._worker.reconciler else None

    @property
    def second_addresses(self) -> Mapping[IPAddress, IPAddress]:
        """The second addresses from which peers may send, by their tunnel address."""
        return self._worker.reconciler.senders.second_addresses if self._worker.reconciler else {}

    @property
    def intact_networks(self) -> set[str]:
        """The ids of the networks that were in their wanted state after the last check."""
        return self._repairs.intact

    @property
    def table_repairs(self) -> Counter[str]:
        """The number of times that nftables tables were restored, by table owner."""
        return self._worker.reconciler.tables.repairs if self._worker.reconciler else Counter()

    @property
    def unrepaired(self) -> str:
        """The error from a failed repair of a table or the routing mesh's link, or "".

        Tables inside containers are not considered.
        """
        if self._worker.reconciler is None:
            return ""
        problems = self._worker.reconciler.tables.problems.copy().items()
        shared = (text for (place, _), text in problems if not isinstance(place, ContainerNetns))
        return next(shared, self._worker.reconciler.mesh.problem)

    counters = _in_worker(Reconciler.counters)
    settle = _in_worker(Reconciler.settle)
    reconcile = _changing_paths(takeover.reconcile)
    take_over = _in_worker(Reconciler.take_over)
    continue_takeover = _in_worker(takeover.continue_takeover)
    put_network = _changing_paths(Reconciler.put_network)
    remove_network = _changing_paths(Reconciler.remove_network)
    detach = _changing_paths(Reconciler.detach)
    change_vips = _in_worker(Reconciler.change_vips)
    set_routes = _in_worker(Reconciler.set_routes)
    examine_path = _in_worker(Reconciler.examine_path)
    default_mtu = _in_part(lambda node: node.underlay.default_mtu)
    outbound_addresses = _in_part(lambda node: node.outbound.addresses)
    ipsec_errors = _in_part(lambda node: node.kernel.ipsec_errors)
    host_routes = _in_part(lambda node: node.kernel.routes)
    reserve_subnets = _in_part(lambda node: node.routes.reserve)
    set_members = _in_part(lambda node: node.senders.set_members)
    set_second_address = _in_part(lambda node: node.senders.set_second_address)
    disable_forwarding = _in_part(lambda node: node.forwarding.disable)
    connect_mesh = _changing_paths(_of_part(lambda node: node.mesh.connect))
    task_addresses = _in_part(lambda node: node.mesh.task_addresses)
    disconnect_mesh = _in_part(lambda node: node.mesh.disconnect)

    # --- life cycle --------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve calls until cancelled. The kernel's state is left in place on exit.

        Raises:
            HostError: the process lacks privileges.
        """
        async with self._worker.running(self._settings):
            try:
                await self._call(self._connect_callbacks, asyncio.get_running_loop())
                await self.run_in(HOST, trace_table.remove_leftovers)
                await self._call(lambda node: node.routes.read())
                await self._call(lambda node: node.underlay.has_changed())
                await self.key_exchange.start()
                self._ready.set()
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._repairs.run())
                    group.create_task(SIDE_JOBS.run(SideJob.PATHS, self._paths.run))
                    group.create_task(SIDE_JOBS.run(SideJob.LIVENESS, self.liveness.run))
                    group.create_task(self.key_exchange.run())
            finally:
                self._ready.clear()
                self._paths.close()
                self.key_exchange.close()

    async def ready(self) -> None:
        """Wait until the data plane accepts calls."""
        await self._ready.wait()

    def _connect_callbacks(self, node: Reconciler, loop: asyncio.AbstractEventLoop) -> None:
        node.on_mtu_limit = lambda id_: loop.call_soon_threadsafe(self.on_mtu_limit, id_)
        node.on_new_mac = lambda id_, mac: loop.call_soon_threadsafe(self.on_new_mac, id_, mac)

    def _underlay_changed(self) -> None:
        self._paths.next_probe.clear()

    def _set_problem(self, problem: str) -> None:
        if problem != self._problem:
            if problem:
                log.error("dataplane.broken", reason=problem)
            self._problem = problem
            self._problem_changed()

    # --- questions ---------------------------------------------------------------------------

    async def preflight(self) -> tuple[Problem, ...]:
        """Check the host's features, raise low limits, and return warnings for the operator.

        Raises:
            HostError: a feature that every network needs is missing. The message has the remedy.
        """
        warnings = await self._call(lambda node: preflight.run(self._settings, node.kernel))
        if self._settings.raise_limits:
            limits = {path: str(minimum) for path, minimum in preflight.minimums().items()}
            self.keep_sysctls(limits, are_minimums=True)
        if self.liveness.problem is not None:
            warnings += (self.liveness.problem,)
        warnings += await self._call(lambda node: node.encryption.warnings(time.monotonic()))
        warnings += await self._call(lambda node: node.forwarding.warnings())
        return (*warnings, *conntrack_usage.problems(await self.conntrack_usage()))

    async def conntrack_usage(self) -> dict[str, Usage]:
        """Return the usage of each conntrack table by network ID. The host has an empty ID."""

        def read(node: Reconciler) -> dict[str, Usage]:
            tables = {"": node.run_in(HOST, lambda _: conntrack_usage.read())}
            for network_id in node.network_ids():
                with contextlib.suppress(NotFoundError):  # its router is being repaired
                    tables[network_id] = node.run_in(network_id, lambda _: conntrack_usage.read())
            return tables

        return await self._call(read)

    def mtu_limit(self, network_id: str) -> int:
        """Return the MTU limit to announce to a network's other nodes, or 0 if they need none."""
        node = self._worker.reconciler
        network = node.networks.get(network_id) if node else None
        return network.mtu_limit if network and network.fabric.has_one_mtu else 0

    def stats(self) -> DataplaneStats:
        own = DataplaneStats(
            checks=self._repairs.checks,
            drift=self._repairs.drift,
            failures=self._worker.failures,
            attach_seconds=self._attach_seconds,
        )
        return self._worker.reconciler.stats(own) if self._worker.reconciler else own

    # --- wanted state ------------------------------------------------------------------------

    async def attach(self, endpoint: LocalEndpoint) -> None:
        """Connect a container to a network. The link carries traffic once this returns.

        Raises:
            NotFoundError: the network or the container's namespace does not exist.
            InvalidArgumentError: an address does not belong to the network.
            ConflictError: the address, MAC or interface name is in use.
            ExhaustedError: the network is bridged, and has no free port on this node.
        """
        start = time.perf_counter()
        await self._call(Reconciler.attach, endpoint)
        self.liveness.outdated.set()
        duration = self._attach_seconds = time.perf_counter() - start
        log.info(
            "endpoint.attached",
            endpoint=endpoint.id[:12],
            network=endpoint.network_id,
            container=endpoint.container,
            milliseconds=round(duration * 1000, 1),
        )

    async def change_remote_endpoints(
        self, network_id: str, changes: Mapping[IPAddress, RemoteEndpoint | None]
    ) -> tuple[ReconcileFailure, ...]:
        """See :func:`agent.dataplane.remote.change_remote_endpoints`."""

        def change(node: Reconciler) -> tuple[tuple[ReconcileFailure, ...], bool]:
            node.take_over(network_id)  # This may replace the network.
            network = node.networks[network_id]
            before = network.peers.changes
            failures = remote.change_remote_endpoints(node, network_id, changes)
            return failures, network.peers.changes != before

        has_new_paths = True
        try:
            failures, has_new_paths = await self._call(change)
        finally:
            if has_new_paths:
                self.liveness.outdated.set()
        return failures

    async def set_keys(self, keys: Iterable[IpsecKey]) -> None:
        """Replace the IPsec keys of encrypted networks, at most three, without losing packets.

        Before the first call, associations of an earlier agent stay as they are, and new nodes
        cannot be reached. Without keys, encrypted networks have no connection.

        Raises:
            InvalidArgumentError: there are too many keys, or two with the same lamport time.
        """
        wanted = tuple(keys)
        await self._call(lambda node: node.encryption.set_keys(wanted, time.monotonic()))
        log.info("ipsec.rekeyed", lamport=sorted(key.lamport for key in wanted))

    async def tables(
        self, method: Callable[Concatenate[TableWriter, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a :class:`TableWriter` method in the worker thread."""
        return await self._call(lambda reconciler: method(reconciler.tables, *args, **kwargs))

    def keep_table(self, place: Place, table: Table) -> None:
        """Register an already written table for automatic repair, without waiting."""
        self._worker.submit(lambda reconciler: reconciler.tables.adopt(place, table, {}))

    def watch(self, callback: Callable[[Place], None]) -> None:
        """Register a callback for possible changes to a namespace by other programs.

        It is called after the data plane has repaired its own objects in that namespace.
        """
        self._repairs.watchers.append(callback)

    def watch_drift(self, callback: Callable[[], None]) -> None:
        """Register a callback that follows every repair, also of a container's interfaces."""
        self._repairs.drift_watchers.append(callback)

    def keep_sysctls(self, values: Mapping[str, str], *, are_minimums: bool = False) -> None:
        """Register host sysctls that the caller has set for automatic repair.

        The keys of ``values`` are paths below ``/proc/sys``. An interface's sysctl is watched until
        the interface is removed.
        """

        def keep(_: Reconciler) -> None:
            add = self._worker.kernel.monitor.sysctls.add
            for path, value in values.items():
                add(HOST_SCOPE, Sysctl(path=path, value=value), is_minimum=are_minimums)

        self._worker.submit(keep)

    async def destroy(self) -> None:
        """Remove all of the data plane's kernel objects from this host."""
        self._repairs.watchers.clear()  # they would restore what is removed
        self._repairs.drift_watchers.clear()
        async with self._paths.paused():
            await self._call(Reconciler.destroy)
        await self.tables(TableWriter.remove, HOST, liveness_rules.NAME)
        await self.tables(TableWriter.remove, HOST, timeouts.NAME)
        self.liveness.outdated.set()
        await self.key_exchange.follow_socket()
        log.info("dataplane.destroyed")
