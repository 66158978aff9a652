"""Chooses the VNI on which each node is probed.

Compatibility with 0.3 and earlier: those releases use VNI 1, which the host's own tunnels often
need. A device with that VNI exists only while some node has not answered on the current VNI.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection

from agent.dataplane.kernel.packet_loss import Loss, count_loss
from agent.dataplane.kernel.path_probe import PathProber, PathResult
from agent.dataplane.plan.probe_packet import OLD_PROBE_VNI, PROBE_VNI
from agent.dataplane.worker import Worker
from swarm.errors import ConflictError
from swarm.util.ip import IPAddress


class Probers:
    """Holds one path prober for each VNI in use. None is opened while ``paused`` is set."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._probers: dict[int, PathProber] = {}
        self._on_current_vni: set[IPAddress] = set()
        self._changing = asyncio.Lock()
        self.paused = False

    @property
    def peers(self) -> frozenset[IPAddress] | None:
        """The addresses that can be probed, or None if there is no probe device."""
        return self._probers[PROBE_VNI].peers if self._probers else None

    def last_heard(self, peer: IPAddress) -> float:
        """Return the monotonic time of the last probe received from ``peer``, or 0."""
        return max((prober.heard.get(peer, 0.0) for prober in self._probers.values()), default=0.0)

    async def open(self, others: Collection[IPAddress] = ()) -> bool:
        """Set up the probe devices for all peers and ``others``, and return whether that worked."""
        async with self._changing:
            known = await self._worker.call(lambda node: node.networks.vteps())
            await self._open(PROBE_VNI, others)
            self._on_current_vni &= self.peers or set()
            if self._probers and not self._on_current_vni.issuperset((*known, *others)):
                with contextlib.suppress(ConflictError):  # the host has a tunnel with this VNI
                    await self._open(OLD_PROBE_VNI, others)
            return bool(self._probers)

    async def _open(self, vni: int, others: Collection[IPAddress]) -> None:
        if self.paused:
            return
        device = await self._worker.call(lambda node: node.underlay.open_probe_device(vni, others))
        if device is not None and vni not in self._probers:
            self._keep(vni, PathProber(device))

    def _keep(self, vni: int, prober: PathProber) -> None:
        self._probers[vni] = prober
        if self.paused:  # probing was paused while the device was being opened
            self.close()

    async def release_old_vni(self, peers: Collection[IPAddress]) -> None:
        """Remove the device with the old VNI, unless one of these nodes may need it."""
        async with self._changing:
            if OLD_PROBE_VNI in self._probers and self._on_current_vni.issuperset(peers):
                self._probers.pop(OLD_PROBE_VNI).close()
                await self._worker.call(lambda node: node.kernel.close_probe_device(OLD_PROBE_VNI))

    async def measure(
        self, peer: IPAddress, encrypted_mtu: int, *, try_esp_in_udp: bool = False
    ) -> PathResult | None:
        """Probe a path, like :meth:`PathProber.measure`."""
        vni = PROBE_VNI if peer in self._on_current_vni else await self._answering_vni(peer)
        prober = self._probers.get(vni)
        result = None
        if prober is not None:
            result = await prober.measure(peer, encrypted_mtu, try_esp_in_udp=try_esp_in_udp)
        if result is not None and vni == PROBE_VNI:
            self._on_current_vni.add(peer)
        else:
            self._on_current_vni.discard(peer)
        return result

    async def count_loss(self, peer: IPAddress) -> Loss:
        prober = self._probers.get(PROBE_VNI)
        return await count_loss(lambda: prober.send(peer)) if prober else Loss()

    async def _answering_vni(self, peer: IPAddress) -> int:
        """Return the VNI on which ``peer`` answers first, or 0 if it does not answer."""

        async def try_vni(vni: int, prober: PathProber) -> int:
            return vni if await prober.reaches(peer) else 0

        vni = 0
        async with asyncio.TaskGroup() as group:
            attempts = [group.create_task(try_vni(*item)) for item in self._probers.items()]
            pending = set(attempts)
            while pending and not vni:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                vni = max(attempt.result() for attempt in done)
            for attempt in pending:
                attempt.cancel()
        return vni

    def close(self) -> None:
        while self._probers:
            _, prober = self._probers.popitem()
            prober.close()
