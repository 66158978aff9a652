"""Sends liveness probes, and tells the rest of the agent which peers this node can reach.

:mod:`agent.dataplane.plan.liveness_detector` makes the decisions. Probes and answers are handled
in the event loop, so a long operation in the worker thread does not delay them.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

import structlog

from agent.dataplane.kernel.path_probe import send_vxlan
from agent.dataplane.model import DataplaneSettings, PathState
from agent.dataplane.names import IPSEC_SCOPE, LIVENESS_LOG_GROUP, LIVENESS_TABLE
from agent.dataplane.plan import liveness_probe, liveness_rules
from agent.dataplane.plan.liveness_detector import Detector, Path, Probe
from agent.dataplane.plan.liveness_probe import Origins
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.worker import Worker
from agent.linux import nft_rules
from agent.linux.nflog import PacketLog
from agent.places import HOST
from agent.watched import Wakeup
from swarm.errors import SwarmError
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress

REFRESH_PAUSE: Final = 0.25
"""Minimum interval between updates of the set of probed paths, in seconds."""
RETRY_PAUSE: Final = 5.0
"""Seconds until the next attempt after the kernel has refused the table or the NFLOG group."""
SEND_BATCH: Final = 64
"""Maximum number of probes sent through one socket, so that they fit its buffer."""

_ON_HOST: Final = 0

log = structlog.get_logger(component="agent.dataplane")


class Liveness:
    """Tracks which peers are reachable through this node's tunnels.

    Attributes:
        outdated: set this after the networks or their endpoints have changed.
        problem: why no path can be probed, or None. All peers then count as reachable.
        probes: the number of probes sent.
    """

    def __init__(self, settings: DataplaneSettings, worker: Worker) -> None:
        self._settings = settings
        self._worker = worker
        self._detector = Detector()
        self._origins: Origins = {}
        self._reports: dict[int, PacketLog] = {}  # by the IPsec namespace's serial, or _ON_HOST
        self._table_may_exist = True  # An agent that was killed leaves its table behind.
        self._rule_count = 0
        self._can_send = True
        self._due = Wakeup()
        self._watchers: list[Callable[[], None]] = []
        self.outdated = Wakeup()
        self.problem: Problem | None = None
        self.probes = 0

    @property
    def failures(self) -> int:
        """The number of times that a reachable path has become unreachable."""
        return self._detector.failures

    def watch(self, changed: Callable[[], None]) -> None:
        """Call ``changed`` whenever the result of :meth:`unreachable` has changed."""
        self._watchers.append(changed)

    def unreachable(self, *, encrypted: bool) -> dict[IPAddress, PathState]:
        """Return the state of each unreachable peer, for either plain or encrypted paths."""
        failed = self._detector.failed.items()
        return {path.vtep: state for path, state in failed if path.encrypted == encrypted}

    def can_probe(self, vtep: IPAddress) -> bool:
        """Return whether a peer is expected to answer liveness probes."""
        return any(path in self._origins for path in _paths_to(vtep))

    def last_answer(self, vtep: IPAddress) -> float:
        """Return the monotonic time of a peer's latest answer, or minus infinity."""
        return max(map(self._detector.last_answer, _paths_to(vtep)))

    def check(self, vteps: Iterable[IPAddress]) -> None:
        """Probe the paths to these peers until they answer, even if they carry no traffic."""
        for vtep in vteps:
            for path in _paths_to(vtep):
                if self._detector.check(path):
                    self._due.set()

    async def run(self) -> None:
        """Probe paths until cancelled, and then remove the liveness table from the kernel."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow_networks())
                group.create_task(self._probe())
        except Exception:
            self._set_origins({})  # No peer may stay avoided while nothing probes it.
            self.outdated.set()
            raise
        finally:
            self._worker.submit(self._remove_table)
            self._close_reports(tuple(self._reports))

    async def _follow_networks(self) -> None:
        while True:
            await self.outdated.take(RETRY_PAUSE if self.problem else None)
            try:
                origins = await self._worker.call(self._update_table)
                if origins and _ON_HOST not in self._reports:
                    self._read_reports(_ON_HOST, _open_log())
                await self._follow_ipsec_namespace()
            except (SwarmError, OSError) as error:
                self._suspend(str(error))
            else:
                self.problem = None
                self._set_origins(origins)
            await asyncio.sleep(REFRESH_PAUSE)

    async def _follow_ipsec_namespace(self) -> None:
        """Read the reports of the current namespace. A socket would keep an old one alive."""
        known = self._reports.keys() - {_ON_HOST}

        def look(node: Reconciler) -> tuple[int, PacketLog | None]:
            namespace = node.encryption.namespace
            serial = namespace.serial if namespace.wiring else _ON_HOST
            if serial in {_ON_HOST, *known}:
                return serial, None
            return serial, node.kernel.run(IPSEC_SCOPE, lambda _: _open_log())

        serial, reports = await self._worker.call(look)
        self._close_reports(known - {serial})
        if reports is not None:
            self._read_reports(serial, reports)

    def _read_reports(self, key: int, reports: PacketLog) -> None:
        self._reports[key] = reports
        asyncio.get_running_loop().add_reader(reports.fileno(), self._receive)

    def _close_reports(self, keys: Iterable[int]) -> None:
        for reports in map(self._reports.pop, keys):
            asyncio.get_running_loop().remove_reader(reports.fileno())
            reports.close()

    def _update_table(self, node: Reconciler) -> Origins:
        """Update the liveness table for the paths that can be probed, and return those paths."""
        origins = liveness_probe.origins(node.networks, node.mesh.network_id, node.mesh.address)
        if not origins:
            self._remove_table(node)
            return origins
        table = liveness_rules.table(self._settings.port, self._settings.vtep.version)
        node.tables.put(HOST, table, liveness_rules.elements(origins))
        self._table_may_exist = True
        self._rule_count = sum(len(chain.rules) for chain in table.chains.values())
        return origins

    def _remove_table(self, node: Reconciler) -> None:
        if self._table_may_exist:
            with contextlib.suppress(SwarmError):  # The table affects no packet.
                node.tables.remove(HOST, liveness_rules.NAME)
                self._table_may_exist = False

    def _set_origins(self, origins: Origins) -> None:
        self._origins = origins
        self._detector.set_paths(origins.keys())
        self._announce()

    def _suspend(self, reason: str) -> None:
        """Stop probing and treat all peers as reachable, because answers cannot be received."""
        if self.problem is None:
            log.warning("liveness.suspended", reason=reason)
        self.problem = Problem(
            text=f"this node cannot avoid the tasks of unreachable nodes ({reason})",
            remedy="use a kernel built with CONFIG_NFT_LOG and CONFIG_NETFILTER_NETLINK_LOG, and "
            f"let no other program read NFLOG group {LIVENESS_LOG_GROUP}",
        )
        self._set_origins({})

    async def _probe(self) -> None:
        while True:
            due = self._detector.next_due()
            await self._due.take(None if due is None else due - time.monotonic())
            node = self._worker.reconciler
            if node and (reason := node.tables.problems.get((HOST, liveness_rules.NAME))):
                self._suspend(reason)
                self.outdated.set()
            self._step(time.monotonic())
            self._due.clear()

    def _step(self, now: float) -> None:
        """Send the probes that are due, and count them only if their answers can be seen."""
        self._receive()
        probes = self._detector.tick(now)
        self._send(probes)
        if any(probe.attempt for probe in probes) and not self._has_rules():
            for probe in probes:
                self._detector.not_sent(probe)
            self._detector.excuse()
        self._receive()  # A nearby peer has already answered, which saves two wake-ups.

    def _has_rules(self) -> bool:
        """Return whether the rules that report answers exist, unlike after a firewall reload."""
        try:
            return nft_rules.count(LIVENESS_TABLE) >= self._rule_count
        except (SwarmError, OSError):  # For example, the ruleset keeps changing.
            return False

    def _send(self, probes: Collection[Probe]) -> None:
        for encrypted in (False, True):
            selected = [probe for probe in probes if probe.path.encrypted == encrypted]
            for start in range(0, len(selected), SEND_BATCH):
                self._send_batch(selected[start : start + SEND_BATCH], encrypted=encrypted)

    def _send_batch(self, probes: Collection[Probe], *, encrypted: bool) -> None:
        packets = []
        for path, attempt in probes:
            origins = self._origins[path]
            origin = origins[attempt % len(origins)]
            packets.append((liveness_probe.packet(origin, path.vtep), path.vtep))
        try:
            is_sent = True
            if encrypted:
                is_sent = self._worker.kernel.encrypted_sender.send(packets)
            else:
                send_vxlan(self._settings, packets)
        except OSError as error:  # For example, this process has run out of file descriptors.
            if self._can_send:
                log.warning("liveness.send_failed", reason=str(error))
            self._can_send = is_sent = False
        if is_sent:
            self._can_send = True
            self.probes += len(probes)
        else:
            for probe in probes:
                self._detector.not_sent(probe)

    def _receive(self) -> None:
        """Pass the kernel's waiting reports to the detector, and announce any changes."""
        now = time.monotonic()
        for reports in self._reports.values():
            for prefix, header in reports.read():
                report = liveness_rules.parse_report(prefix, header)
                if report is None:
                    continue
                if report.is_answer:
                    self._detector.answered(report.path, now)
                elif self._detector.used(report.path, now):
                    self._due.set()
            if reports.has_gap:
                reports.has_gap = False
                self._detector.excuse()
        self._announce()

    def _announce(self) -> None:
        if not self._detector.changed:
            return
        for path in self._detector.changed:
            context = {"peer": str(path.vtep), "encrypted": path.encrypted}
            if state := self._detector.failed.get(path):
                log.warning("path.failed", state=state.name.lower(), **context)
            elif path in self._origins:
                log.info("path.recovered", **context)
        self._detector.changed.clear()
        for changed in self._watchers:
            changed()


def _open_log() -> PacketLog:
    return PacketLog(LIVENESS_LOG_GROUP, liveness_rules.HEADER_SIZE)


def _paths_to(vtep: IPAddress) -> tuple[Path, Path]:
    return Path(vtep, encrypted=False), Path(vtep, encrypted=True)
