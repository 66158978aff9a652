"""Keeps the fast path (:mod:`agent.fastpath`) in step with everything else that the agent does in the kernel."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, TypeVar

from agent.dataplane import names
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.runner import CheckResult
from agent.dataplane.model import DataplaneSettings, VxlanCounters
from agent.dataplane.names import HOST
from agent.dataplane.plan.objects import ChecksumOffload, Operation, Put, VethPort, VxlanDevice
from agent.dataplane.watch.monitor import Notifications, Topic
from agent.fastpath import UPLINK, FastPath, tracking
from agent.linux import ethtool
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import SwarmError
from swarm.facts import FAST_PATH_DISABLED
from swarm.ip import IPAddress
from swarm.linux.nftables import Nftables

T = TypeVar("T")

_IPV6: Final = "the data path address is IPv6, and only IPv4 tunnels are supported"
_CHECKSUMS: Final = "the network card computes wrong checksums for VXLAN packets"
_UPGRADED: Final = (
    "starting it could drop packets of the containers that ran before the upgrade; it starts with the next boot,"
    " or when you restart the daemon once with --no-fast-path and once without"
)
_MARKER: Final = "fast-path"
"""A file in the run directory. Without it, the routers are those of a release that had no fast path."""


class FastKernel(Kernel):
    """A :class:`Kernel` whose routers have the fast path, unless their network is encrypted.

    Every step in a namespace ends by emptying the cache, whether it has changed something or not. That costs each
    connection two packets on the ordinary path, and no feature has to know that there is a cache.
    """

    def __init__(self, settings: DataplaneSettings) -> None:
        self._fast = FastPath(port=settings.port, group=names.DEVICE_GROUP)
        super().__init__(settings)
        veto = _IPV6 if settings.vtep.version == 6 else ""
        # The kernel stops an interface for a moment when it gets a qdisc, and an upgrade must lose no packet.
        marker = settings.run_dir / _MARKER
        if settings.fast_path and not marker.exists() and any(map(self._has_ports, self.routers())):
            veto = veto or _UPGRADED
        else:
            with contextlib.suppress(OSError):  # the next agent then uses the ordinary path
                marker.parent.mkdir(parents=True, exist_ok=True)
                marker.touch()
        with self._inside(HOST):
            self._fast.start(self._host, veto if settings.fast_path else FAST_PATH_DISABLED)
        for router in self.routers():
            self._equip(router)
        self.check_fast_path()

    def _has_ports(self, router: str) -> bool:
        with contextlib.suppress(SwarmError), self._inside(router), RouteSocket() as netlink:
            return any(link.name.startswith(names.PORT_PREFIX) for link in netlink.links())
        return False

    def close(self) -> None:
        self._fast.close()
        super().close()

    @contextlib.contextmanager
    def _inside(self, scope: str) -> Iterator[None]:
        try:
            with super()._inside(scope):
                yield
        finally:
            self._fast.empty()

    def apply(self, scope: str, operations: Sequence[Operation]) -> None:
        super().apply(scope, operations)
        if any(isinstance(each.object, VxlanDevice | ChecksumOffload) for each in operations):
            self._equip(scope)
        elif ports := [
            each.object.ifname
            for each in operations
            if isinstance(each, Put) and isinstance(each.object, VethPort)
        ]:
            with self._inside(scope):
                self._fast.add_ports(scope, ports)

    def run(self, scope: str, step: Callable[[Nftables], T]) -> T:
        self._expire_resets()  # the step may count connections
        return super().run(scope, step)

    def _expire_resets(self) -> None:
        for router, resets in self._fast.take_resets().items():
            with contextlib.suppress(SwarmError), self._inside(router):  # it may be gone
                tracking.expire(resets)

    def notifications(self) -> dict[str, Notifications]:
        self._expire_resets()
        found = super().notifications()
        host = found.get(HOST, Notifications())
        damaged = {
            scope
            for scope, notes in found.items()
            if scope != HOST and (notes.filters or UPLINK in notes.subjects)
        }
        if host.filters:  # perhaps on the host's end of an uplink
            damaged.update(self.routers())
        if host.filters or Topic.CONFIGURATION in host.subjects:
            self.check_fast_path()
            with self._inside(HOST):
                damaged.update(self._fast.disconnected())
        for router in damaged:
            self._equip(router)
        return found

    def create_router(self, name: str) -> bool:
        created = super().create_router(name)
        self._equip(name)
        return created

    def remove_router(self, name: str) -> None:
        self._fast.forget_router(name)
        super().remove_router(name)

    def remove_routers_directory(self) -> None:
        super().remove_routers_directory()
        (self._settings.run_dir / _MARKER).unlink(missing_ok=True)

    def _equip(self, router: str) -> None:
        """Give a router the fast path, repair it, or take it away, according to its VXLAN devices."""
        # Another program may have removed the router, which its check repairs.
        with contextlib.suppress(SwarmError), self._inside(router), RouteSocket() as netlink:
            links = netlink.links() if self._settings.fast_path else []
            devices = [link for link in links if link.kind == "vxlan"]
            if any(link.source_ports != names.PLAIN_SOURCE_PORTS for link in devices):
                devices = []
            offloaded = all(ethtool.checksum_offload(link.name) for link in devices)
            self._fast.put_router(
                router,
                vnis={link.vni for link in devices},
                ports=[link.index for link in links if link.name.startswith(names.PORT_PREFIX)],
                veto="" if offloaded else _CHECKSUMS,
            )

    def check_fast_path(self) -> CheckResult:
        """Repair the programs on the underlay. That is no drift: without them, packets take the ordinary path."""
        self._expire_resets()
        underlay = self.underlay()
        with self._inside(HOST):
            self._fast.put_underlay(underlay)
        return CheckResult()

    @property
    def fast_path_status(self) -> str:
        """``on``, or ``off:`` and the reason. Any thread may read it."""
        return f"off: {reason}" if (reason := self._fast.reason) else "on"

    def counters(self, router: str, devices: Iterable[str]) -> VxlanCounters:
        ordinary, fast = super().counters(router, devices), self._fast.traffic(router)
        return replace(
            ordinary,
            rx_packets=ordinary.rx_packets + fast[0],
            tx_packets=ordinary.tx_packets + fast[1],
            rx_bytes=ordinary.rx_bytes + fast[2],
            tx_bytes=ordinary.tx_bytes + fast[3],
        )

    def fast_received_bytes(self, vteps: Iterable[IPAddress]) -> dict[IPAddress, int]:
        """Return how much has arrived from each node without passing the host's nftables."""
        return {vtep: self._fast.received_bytes(vtep) for vtep in vteps}
