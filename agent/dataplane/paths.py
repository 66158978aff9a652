"""Measures the paths to other nodes, regularly and on request."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from dataclasses import asdict, replace
from functools import partial
from typing import Final, NamedTuple

import structlog

from agent.dataplane import names
from agent.dataplane.drivers import drops
from agent.dataplane.drivers.trace_table import TraceTable
from agent.dataplane.kernel.packet_loss import Loss, count_loss
from agent.dataplane.kernel.path_probe import PathProber, PathResult, ProbeDevice
from agent.dataplane.liveness import Liveness
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.mtu import VXLAN_OVERHEAD
from agent.dataplane.plan import tunnel_rules
from agent.dataplane.plan.esp_link import Format
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.worker import Worker
from agent.places import HOST
from agent.watched import next_poll
from swarm.errors import PreconditionError, SwarmError
from swarm.reports.facts import PeerFacts, ProbeFacts
from swarm.util.ip import IPAddress

PROBE_PAUSE: Final = 5.0
"""Seconds between checks for paths that are due for a probe."""
PROBE_INTERVAL: Final = (60.0, 600.0)
"""Minimum and maximum seconds between probes of one path.

Within these limits, the interval grows with the cluster so that about one path is probed per
second. A path that has just failed or changed is probed ten times as often.
"""
SILENT_AFTER: Final = 2
"""Number of consecutive measurements that must lose encrypted probes before that is reported."""
MAX_COUNTED_PATHS: Final = 50
"""Maximum number of paths in an examination that also counts their lost probes."""
ANSWER_TIME: Final = 1.0
"""Seconds to wait for an answer when checking whether a host is still running."""
ANSWER_STEPS: Final = 4
"""Number of sleeps that make up ``ANSWER_TIME``, so that a stalled event loop cannot use it up."""

log = structlog.get_logger(component="agent.dataplane")


class _EncryptedPath(NamedTuple):
    """The encrypted path to one node: its packet format and the largest MTU of its networks."""

    format: str
    mtu: int


_PLAIN: Final = _EncryptedPath("", 0)


class Paths:
    """Schedules path probes and records their results.

    ``adapt`` is awaited whenever a path's MTU or support for checksum offload changes.
    """

    def __init__(
        self,
        settings: DataplaneSettings,
        worker: Worker,
        liveness: Liveness,
        adapt: Callable[[], Awaitable[object]],
    ) -> None:
        self._settings = settings
        self._worker = worker
        self._liveness = liveness
        self._adapt = adapt
        self._prober: PathProber | None = None
        self._is_paused = False
        self._probing = asyncio.Lock()
        self._tracing = asyncio.Lock()
        self.next_probe: dict[IPAddress, float] = {}
        self._encrypted_losses: Counter[IPAddress] = Counter()  # consecutive failed probes

    @contextlib.asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Suspend probing inside the block, so that the probe device can be removed."""
        self._is_paused = True
        try:
            self.close()
            async with self._probing:
                yield
        finally:
            self._is_paused = False

    async def run(self) -> None:
        while True:
            await next_poll(PROBE_PAUSE)
            try:
                await self.probe(only_due=True)
            except SwarmError as error:
                log.warning("paths.unprobed", reason=str(error))
                await asyncio.sleep(PROBE_INTERVAL[0])

    async def probe(self, *, only_due: bool = False) -> int:
        """Probe the paths to other nodes, apply the results, and return how many nodes answered.

        With ``only_due``, recently probed paths are skipped.
        """
        async with self._probing:
            known = await self._worker.call(lambda node: node.networks.vteps())
            if only_due and self._is_up_to_date(known):
                return 0
            prober = await self._open()
            if prober is None:
                return 0
            encrypted = await self._worker.call(_encrypted_paths)
            answers = 0
            vteps = sorted(known & prober.peers, key=lambda ip: ip.packed)
            interval = min(max(PROBE_INTERVAL[0], len(vteps)), PROBE_INTERVAL[1])
            for vtep in vteps:
                now = time.monotonic()
                if only_due and now < self.next_probe.get(vtep, 0.0):
                    continue
                result = await self._measure_path(vtep, encrypted.get(vtep, _PLAIN))
                if self._prober is None:
                    break  # the device is being removed
                is_settled = False
                if result is not None:
                    answers += 1
                    is_new = await self._apply_path_result(vtep, result)
                    is_settled = not is_new and not result.has_loss
                self.next_probe[vtep] = now + interval / (1 if is_settled else 10)
            return answers

    async def _open(self, others: Collection[IPAddress] = ()) -> PathProber | None:
        """Return a prober for all peers and ``others``, or None if paused or without underlay."""
        if self._is_paused:
            return None
        device = await self._worker.call(lambda node: node.underlay.open_probe_device(others))
        if device is not None and self._prober is None:
            self._start_prober(device)
        return self._prober

    def _start_prober(self, device: ProbeDevice) -> None:
        if not self._is_paused:  # Probing may have been paused while the device was being opened.
            self._prober = PathProber(device)

    def _is_up_to_date(self, vteps: frozenset[IPAddress]) -> bool:
        """Return whether the probe device already has these peers and no probe is due.

        This avoids reopening the device, which reads all of the host's links.
        """
        now = time.monotonic()
        return (
            self._prober is not None
            and vteps <= self._prober.peers
            and all(now < self.next_probe.get(vtep, 0.0) for vtep in vteps)
        )

    async def examine(self, vteps: Collection[IPAddress]) -> tuple[ProbeFacts, ...]:
        """Probe the given nodes now, apply the results, and find rules that drop the probes."""
        return await self._examine([vtep for vtep in vteps if vtep != self._settings.vtep])

    async def _measure(self, vteps: Collection[IPAddress]) -> dict[IPAddress, PathResult | None]:
        encrypted = await self._worker.call(_encrypted_paths)
        results = await asyncio.gather(
            *(self._measure_path(vtep, encrypted.get(vtep, _PLAIN)) for vtep in vteps)
        )
        return dict(zip(vteps, results, strict=True))

    async def _measure_path(self, vtep: IPAddress, path: _EncryptedPath) -> PathResult | None:
        if self._prober is None:
            return None
        is_upgrading = path.format == Format.UPGRADING
        result = await self._prober.measure(vtep, path.mtu, try_esp_in_udp=is_upgrading)
        if result is None or result.encrypted_loss:
            self._liveness.check([vtep])  # This finds faults on paths that carry no traffic.
        return result

    async def _measure_and_explain(
        self, vteps: Collection[IPAddress]
    ) -> tuple[dict[IPAddress, PathResult | None], drops.Trace]:
        """Probe paths, and repeat the failed probes while the kernel reports their drops."""
        results = await self._measure(vteps)
        failing = [vtep for vtep, result in results.items() if not result or result.encrypted_loss]
        if not failing:
            return results, drops.Trace()
        rules = drops.rules(self._settings.port, failing)
        table = TraceTable(f"{names.WATCH_TABLE}-tunnels", rules, {})
        async with self._tracing:
            try:
                await self._worker.run_in(HOST, lambda _: table.open())
                results |= await self._measure(failing)
                return results, await self._worker.call(lambda _: drops.read(table, failing))
            finally:
                # Tracing must stop even if this task is cancelled a second time.
                await asyncio.shield(self._worker.call(lambda _: table.close()))

    async def _examine(self, vteps: Collection[IPAddress]) -> tuple[ProbeFacts, ...]:
        start = time.monotonic()
        prober = await self._open(vteps)
        if prober is None:
            raise PreconditionError(f"no interface has the tunnel address {self._settings.source}")
        (results, trace), losses = await asyncio.gather(
            self._measure_and_explain(vteps), _count_losses(prober, vteps)
        )
        device_mtu = await self._worker.call(lambda node: node.underlay.device_mtu())
        encrypted = await self._worker.call(_encrypted_paths)
        plain_failures = self._liveness.unreachable(encrypted=False)
        encrypted_failures = self._liveness.unreachable(encrypted=True)
        probes = []
        for vtep, result in results.items():
            heard = vtep in trace.seen or prober.heard.get(vtep, 0.0) > start
            path = encrypted.get(vtep, _PLAIN)
            facts = ProbeFacts(
                vtep=str(vtep),
                device_mtu=device_mtu,
                heard=heard,
                counted=losses[vtep].counted,
                lost=losses[vtep].lost,
                avoided=vtep in plain_failures,
                encrypted_avoided=vtep in encrypted_failures,
                encryption=path.format,
                drops=tuple(sorted(trace.drops.get(vtep, ()))),
                rejected_senders=tuple(sorted(map(str, trace.rejected))) if not result else (),
                private_address=str(self._settings.source) if self._settings.behind_nat else "",
            )
            if result is not None:
                facts = replace(
                    facts,
                    answered=True,
                    mtu=result.mtu + VXLAN_OVERHEAD[vtep.version],
                    checksum_offload=result.checksum_offload,
                    encrypted_loss=result.encrypted_loss,
                    changed=await self._apply_path_result(vtep, result),
                )
                pause = PROBE_INTERVAL[0] / (10 if result.has_loss else 1)
                self.next_probe[vtep] = time.monotonic() + pause
            probes.append(facts)
        return tuple(probes)

    async def peers(self) -> tuple[PeerFacts, ...]:
        """Return each peer's path state, received bytes and encryption format."""
        vteps = await self._worker.call(lambda node: node.networks.vteps())
        received = await self._received(vteps)
        encrypted = await self._worker.call(_encrypted_paths)
        plain_failures = self._liveness.unreachable(encrypted=False)
        only_encrypted = self._liveness.unreachable(encrypted=True).keys() - plain_failures.keys()
        peers = []
        for vtep in vteps:
            path = encrypted.get(vtep, _PLAIN)
            loses_encrypted = self._encrypted_losses[vtep] >= SILENT_AFTER
            facts = PeerFacts(
                vtep=str(vtep),
                silent=vtep in plain_failures,
                received_bytes=received[vtep],
                encryption=path.format,
                encrypted_silent=vtep in only_encrypted or (vtep in encrypted and loses_encrypted),
            )
            peers.append(facts)
        return tuple(peers)

    async def answering(self, vteps: Collection[IPAddress]) -> set[IPAddress]:
        """Return the nodes that answer a liveness probe within ``ANSWER_TIME``.

        For a node that cannot be probed, such as a Docker engine, any traffic counts as an answer.
        """
        start = time.monotonic()
        self._liveness.check(vteps)
        unprobed = [vtep for vtep in vteps if not self._liveness.can_probe(vtep)]
        before = await self._received(unprobed)
        for _ in range(ANSWER_STEPS):
            await asyncio.sleep(ANSWER_TIME / ANSWER_STEPS)
        after = await self._received(unprobed)
        sending = {vtep for vtep in unprobed if after[vtep] > before[vtep]}
        return sending | {vtep for vtep in vteps if self._liveness.last_answer(vtep) >= start}

    async def _received(self, vteps: Collection[IPAddress]) -> dict[IPAddress, int]:
        """Return the number of tunnel bytes received from each node."""
        if not vteps:
            return {}
        table = await self._worker.run_in(
            HOST, lambda nft: nft.list_table("inet", names.TUNNEL_TABLE)
        )
        received = tunnel_rules.received_bytes(table)
        bypassed = await self._worker.call(lambda _: self._worker.kernel.fast_received_bytes(vteps))
        decrypted = await self._worker.call(lambda node: node.encryption.received_bytes())
        return {
            vtep: received.get(str(vtep), 0) + bypassed[vtep] + decrypted[vtep] for vtep in vteps
        }

    async def _apply_path_result(self, vtep: IPAddress, result: PathResult) -> bool:
        """Adapt the networks to a probe's result, and return whether the path has changed."""
        if result.encrypted_loss:
            self._encrypted_losses[vtep] += 1
        else:
            self._encrypted_losses[vtep] = 0
        if result.esp_in_udp_passes:
            await self._worker.call(lambda node: node.encryption.path_answered(vtep))
        changed = await self._worker.call(lambda node: node.underlay.record_path(vtep, result))
        if changed:
            log.warning("path.changed", peer=str(vtep), **asdict(result))
            await self._adapt()
        return changed

    def close(self) -> None:
        prober, self._prober = self._prober, None
        if prober is not None:
            prober.close()


async def _count_losses(prober: PathProber, vteps: Collection[IPAddress]) -> dict[IPAddress, Loss]:
    if len(vteps) > MAX_COUNTED_PATHS:
        return dict.fromkeys(vteps, Loss())
    losses = await asyncio.gather(*(count_loss(partial(prober.send, vtep)) for vtep in vteps))
    return dict(zip(vteps, losses, strict=True))


def _encrypted_paths(node: Reconciler) -> dict[IPAddress, _EncryptedPath]:
    """Return the encrypted paths that can be probed, by peer address.

    A peer accepts encrypted packets only if this node has an endpoint on a shared encrypted
    network, or if the ingress network is encrypted.
    """
    mtus: dict[IPAddress, int] = {}
    for network_id, network in node.networks.items():
        is_attached = bool(network.endpoints) or network_id == node.mesh.network_id
        if network.requested.encrypted and is_attached:
            for vtep in network.vteps:
                mtus[vtep] = max(network.mtu, mtus.get(vtep, 0))
    if not mtus:
        return {}
    formats = node.encryption.formats()
    return {vtep: _EncryptedPath(str(formats[vtep]), mtus[vtep]) for vtep in formats.keys() & mtus}
