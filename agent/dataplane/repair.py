"""Reverts changes that other programs make to the data plane's kernel objects.

Checks run periodically and after kernel notifications. Failed repairs are retried.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from agent.dataplane import names
from agent.dataplane.kernel import half_closed, original_sysctls
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.runner import CheckResult
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan.objects import OUTBOUND
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.takeover import CONTAINERS_PER_STEP
from agent.dataplane.watch.container_monitor import Port
from agent.dataplane.watch.monitor import Notifications, Topic
from agent.dataplane.watch.sysctl_monitor import Polled, SysctlMonitor
from agent.dataplane.worker import Worker
from agent.lifecycle.processes import readable
from agent.places import HOST, ContainerNetns, Place
from agent.watched import next_poll
from swarm.contract import MESH_DEVICE
from swarm.errors import NotFoundError, SwarmError
from swarm.linux.libc import malloc_trim

POLL_INTERVAL: Final = 1.0
"""Polling interval in seconds, for sysctls, the routers' files and iptables-legacy."""

CONTAINER_DELAY: Final = 0.5
"""Extra delay before a repair inside a container, in seconds.

Scripts there often change the network with several commands in a row.
"""

RETRY_PAUSE: Final = 0.5
"""Initial delay before a failed repair is retried, in seconds.

It doubles each time, up to the check interval.
"""

log = structlog.get_logger(component="agent.dataplane")


@dataclass(slots=True)
class _Suspects:
    """The objects that need a check because another program may have changed them."""

    networks: set[str] = field(default_factory=set)
    topics: set[Topic] = field(default_factory=set)
    ports: set[Port] = field(default_factory=set)
    containers: set[ContainerNetns] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.networks or self.topics or self.ports)


class Events(NamedTuple):
    """Callbacks for the findings of a check: ended containers, host changes and fatal problems."""

    gone: Callable[[tuple[str, ...]], None]
    routes_changed: Callable[[], None]
    underlay_changed: Callable[[], None]
    problem: Callable[[str], None]


class Repairs:
    """Detects and reverts changes that other programs make to the data plane.

    Attributes:
        checks: the number of checks so far.
        drift: the number of kernel operations that repairs have needed.
        intact: the ids of the networks that were in their wanted state after the last check.
    """

    def __init__(self, settings: DataplaneSettings, worker: Worker, events: Events) -> None:
        self._settings = settings
        self._worker = worker
        self._events = events
        self.watchers: list[Callable[[Place], None]] = []
        self.drift_watchers: list[Callable[[], None]] = []
        self.checks = self.drift = 0
        self.intact: set[str] = set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._check_periodically())
            group.create_task(self._watch(self._worker.kernel))
            group.create_task(self._poll(self._worker.kernel))

    async def check(self, *, may_skip: bool = False) -> CheckResult:
        """Compare the kernel with the wanted state, repair it, and return what was wrong.

        With ``may_skip``, routers and containers without a reported change are left out.
        """
        await self._follow_host()
        steps = [await self._check(lambda node: node.encryption.check(time.monotonic()))]
        networks = {
            network_id: await self._check_network(network_id, may_skip=may_skip)
            for network_id in await self._worker.call(Reconciler.network_ids)
        }
        self.intact = {network_id for network_id, check in networks.items() if not check.failures}
        steps += networks.values()
        steps.append(await self._check(lambda node: node.kernel.check_fast_path()))
        steps.append(await self._check_place(HOST, force=False, may_skip=may_skip))
        steps.append(await self._check(lambda node: node.mesh.check()))  # after the host's tables
        result = sum(steps, CheckResult())
        self._report(result)
        await self._update_problem()
        return result

    async def _check_network(self, network_id: str, *, may_skip: bool) -> CheckResult:
        result = await self._check_place(network_id, force=False, may_skip=may_skip)
        check_containers = partial(Reconciler.check_containers, may_skip=may_skip)
        for batch in _batches(await self._worker.call(Reconciler.endpoint_ids, network_id)):
            result += await self._check(check_containers, network_id, batch)
        return result

    async def _check_place(
        self, place: Place, *, force: bool = True, may_skip: bool = False
    ) -> CheckResult:
        """Check the host or a router with its tables, or the tables in a container."""
        own = CheckResult()
        if place is HOST:
            own = await self._check(partial(Reconciler.check_host, may_skip=may_skip))
        elif not isinstance(place, ContainerNetns):
            own = await self._check(partial(Reconciler.check_router, may_skip=may_skip), place)

        def correct_half_closed(reconciler: Reconciler) -> None:
            if reconciler.tables.has_companion(place):  # It has a table of timeouts.
                with contextlib.suppress(NotFoundError):  # the network is gone
                    reconciler.run_in(place, half_closed.correct)

        if not force:
            own += await self._check(correct_half_closed)
        restored, failures = await self._worker.call(
            lambda node: node.tables.check(place, force=force or own.drift > 0)
        )
        if force or own.drift or restored:
            for callback in self.watchers:
                callback(place)
        return own + CheckResult(failures=tuple(failures))

    async def _follow_host(self) -> bool:
        """Read the host's routes and underlay, and return whether either has changed."""
        try:
            if new_routes := await self._worker.call(lambda node: node.routes.read()):
                self._events.routes_changed()
            if new_underlay := await self._worker.call(lambda node: node.underlay.has_changed()):
                self._events.underlay_changed()
        except SwarmError as error:
            log.warning("host.unreadable", reason=str(error))
            return False
        return new_routes or new_underlay

    async def _has_other_bridges(self) -> bool:
        """Return whether the rules for forwarding may have to follow the host's bridges."""
        try:
            return await self._worker.call(lambda node: node.forwarding.is_outdated())
        except SwarmError:
            return True  # The update reports the error.

    async def _update_problem(self) -> None:
        try:
            problem = await self._worker.call(
                lambda node: node.underlay.problem() or node.senders.problem
            )
        except SwarmError as error:
            problem = f"cannot read the host's network configuration: {error}"
        self._events.problem(problem)

    async def _check(self, method: Callable[..., CheckResult | None], *args: object) -> CheckResult:
        """Run one step of a check; a failure does not prevent the others."""
        try:
            return await self._worker.call(method, *args) or CheckResult()
        except SwarmError as error:
            return CheckResult(failures=(str(error),))

    def _report(self, result: CheckResult) -> None:
        self.checks += 1
        self.drift += result.drift
        if result.drift or result.failures:
            log.warning("dataplane.drifted", operations=result.drift, failures=result.failures)
        if result.drift:
            for callback in self.drift_watchers:
                callback()
        if result.gone:
            log.info("endpoints.gone", endpoints=[endpoint[:12] for endpoint in result.gone])
            self._events.gone(result.gone)

    async def _check_periodically(self) -> None:
        while True:
            await asyncio.sleep(self._settings.check_interval)
            await self.check(may_skip=True)
            await self._check(lambda _: malloc_trim())  # Large listings have been freed.

    async def _poll(self, kernel: Kernel) -> None:
        """Periodically restore sysctls and namespace files, and expire reset connections."""
        sysctls = kernel.monitor.sysctls
        due: deque[list[Polled]] = deque()

        def step(_: Reconciler) -> CheckResult:
            return _restore_sysctls(sysctls, due.popleft() if due else (), self._settings.run_dir)

        def first_step(reconciler: Reconciler) -> CheckResult:
            """Do the periodic work and read the first batch of sysctls in one worker call.

            There is usually only one batch, and switching threads costs more than reading it.
            """
            due.extend(sysctls.steps())
            kernel.expire_resets()
            restored = sum(map(kernel.restore_router_file, kernel.monitor.namespaces))
            return CheckResult(drift=restored) + step(reconciler)

        while True:
            await next_poll(max(POLL_INTERVAL, self._settings.repair_delay))
            result = await self._check(first_step)
            for _ in range(len(due)):
                result += await self._check(step)
            if result.drift or result.failures:
                self._report(result)

    async def _watch(self, kernel: Kernel) -> None:
        """Repair the objects named in kernel notifications, retrying failures with backoff."""
        suspects = _Suspects()
        retry = RETRY_PAUSE
        while True:
            longest = POLL_INTERVAL if kernel.legacy_iptables else self._settings.check_interval
            pause = min(retry, longest) if suspects else longest
            await readable(kernel.monitor.fileno(), within=pause)
            await asyncio.sleep(self._settings.repair_delay)
            start = time.monotonic()
            try:
                await self._worker.call(self._read_notifications, suspects)
            except SwarmError as error:
                log.warning("notifications.unreadable", reason=str(error))
                continue
            if suspects.ports:
                start += CONTAINER_DELAY
            repaired = await self._repair(suspects)
            retry *= 2
            if repaired or retry > self._settings.check_interval:
                suspects = _Suspects()
                retry = RETRY_PAUSE
            # A program that keeps changing things must not occupy the worker.
            await asyncio.sleep(min(time.monotonic() - start, POLL_INTERVAL))

    def _read_notifications(self, node: Reconciler, suspects: _Suspects) -> None:
        """Add the objects in pending notifications to ``suspects``. Runs in the worker."""
        notifications = node.kernel.notifications()
        for network_id, network in node.networks.items():
            notes = notifications.get(network.router)
            if notes is not None:
                subjects = notes.changed(network.mtu)
                if Topic.ANYTHING in subjects or any(map(network.needs, subjects)):
                    suspects.networks.add(network_id)
        subjects = notifications.get(names.HOST_SCOPE, Notifications()).changed(node.outbound.mtu)
        suspects.topics |= {subject for subject in subjects if isinstance(subject, Topic)}
        subjects -= suspects.topics
        if names.IPSEC_SCOPE in notifications:
            suspects.topics.add(Topic.ENCRYPTION)
        if MESH_DEVICE in subjects or (subjects and node.outbound.needs(subjects)):
            suspects.topics.add(Topic.ANYTHING)
        if self._settings.source in subjects:
            suspects.topics.add(Topic.CONFIGURATION)
        containers = node.kernel.monitor.containers.read()
        suspects.ports |= containers.ports
        suspects.containers.update(map(ContainerNetns, containers.tables))

    async def _check_ports(self, ports: Collection[Port]) -> list[CheckResult]:
        """Check and repair the container interfaces behind ``ports``."""
        steps = []
        scopes = {scope for scope, _ in ports}
        for network_id in await self._worker.call(Reconciler.network_ids):
            router = names.router_name(network_id)
            if router in scopes:
                ids = await self._worker.call(Reconciler.endpoint_ids, network_id)
                suspected = [id_ for id_ in ids if (router, names.port_name(id_)) in ports]
                for batch in _batches(suspected):
                    steps += [await self._check(Reconciler.check_containers, network_id, batch)]
        for batch in _batches([name for scope, name in ports if scope == OUTBOUND]):
            steps += [await self._check(lambda r, part: r.outbound.repair_interfaces(part), batch)]
        return steps

    async def _repair(self, suspects: _Suspects) -> bool:
        """Check and repair all ``suspects``, and return whether every repair succeeded."""
        topics = suspects.topics
        steps = []
        if topics & {Topic.ANYTHING, Topic.ENCRYPTION}:
            steps.append(await self._check(lambda node: node.encryption.check(time.monotonic())))
        if Topic.ANYTHING in topics:
            steps.append(await self._check_place(HOST))
        elif Topic.FORWARDING in topics or (
            Topic.CONFIGURATION in topics and await self._has_other_bridges()
        ):
            steps.append(await self._check(lambda node: node.forwarding.repair()))
        if Topic.TUNNELS in topics:
            steps.append(await self._check(lambda node: node.senders.follow_host()))
        places: set[Place] = {*suspects.networks, *suspects.containers}
        steps += [await self._check_place(place) for place in places]
        if Topic.ANYTHING in topics or suspects.networks:
            steps.append(await self._check(lambda node: node.mesh.check()))
        if suspects.ports:
            await asyncio.sleep(CONTAINER_DELAY)
            steps += await self._check_ports(suspects.ports)
        result = sum(steps, CheckResult())
        if steps:
            self._report(result)
        if Topic.CONFIGURATION in topics and await self._follow_host():
            await self.check()
        elif Topic.CONFIGURATION in topics or Topic.ANYTHING in topics:
            await self._update_problem()
        return not result.failures


def _batches(items: Sequence[str]) -> list[Sequence[str]]:
    starts = range(0, len(items), CONTAINERS_PER_STEP)
    return [items[start : start + CONTAINERS_PER_STEP] for start in starts]


def _restore_sysctls(sysctls: SysctlMonitor, step: Sequence[Polled], run_dir: Path) -> CheckResult:
    wrong = sysctls.read(step)
    failures = []
    for polled in wrong:
        value = polled.text.decode().strip()
        log.info("sysctl.changed", path=polled.wanted.path, value=value)
        if polled.scope == names.HOST_SCOPE:
            original_sysctls.record(run_dir, polled.wanted.path, value)
        try:
            sysctls.restore(polled)
        except SwarmError as error:
            failures.append(str(error))
    return CheckResult(drift=len(wrong), failures=tuple(failures))
