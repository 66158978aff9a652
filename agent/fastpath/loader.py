"""Loads the BPF programs, and keeps the routers' programs that are still right.

The kernel verifies each router's copy of the programs, which is the slowest step in setting one up.
An agent of the same build therefore takes over the previous agent's maps, so that the routers'
programs can stay.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from agent.fastpath import libbpf, stamps, tc, tunnels
from agent.fastpath.stamps import Stamp
from agent.linux.rtnetlink import Link, RouteSocket
from swarm.release import VERSION

OBJECTS: Final = ("host.o", "router.o", "sealed.o")
ONLY: Final = bytes(4)
"""The key of a map that has one entry."""

_UPLINK: Final = struct.Struct("=II8xII")
_KEPT: Final = ("state", "received", "resets")
"""The maps that are taken over from any build.

The generation in ``state`` also governs that build's programs, as long as routers have them.
"""
_COMMON: Final = ("abilities", "state", "resets", "waiting")
"""The maps that all programs share."""
_CACHE: Final = ("slots", "far_sides", "in_flight", "departures", "arrivals")
"""The maps that exist twice: for sealed routers, and for the other routers and the host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Interfaces:
    """The interfaces of a router that can have the fast path.

    Attributes:
        devices: its VXLAN devices.
        ports: the indexes of its containers' ports, and of the routing mesh's link to the host.
        sealed: whether packets to and from other nodes must pass the VXLAN devices and the host.
    """

    devices: Collection[Link]
    ports: Collection[int]
    sealed: bool


@dataclass(frozen=True, slots=True)
class RouterHooks:
    """The places where a router's programs are attached. Use it in the router's namespace.

    Attributes:
        netlink, host: sockets in the router's and in the host's namespace.
        uplink: the indexes of the uplink's ends, in the host and in the router.
    """

    netlink: RouteSocket
    host: RouteSocket
    uplink: tuple[int, int]
    interfaces: Interfaces

    def attach(self, programs: libbpf.Programs) -> None:
        """Configure and attach newly loaded programs, each in place of the earlier one."""
        libbpf.update(programs.map("uplink"), ONLY, self._settings())
        in_host = tc.ingress(self.uplink[0])
        if self.interfaces.sealed:
            self.host.request(tc.delete_filter(in_host))
        else:
            program = programs.program("into_host")
            self.host.request(tc.add_qdisc(self.uplink[0]), tc.put_filter(in_host, program))
        self.netlink.request(
            tc.put_filter(tc.SHARED_INGRESS, programs.program("into_router")),
            tc.put_filter(tc.SHARED_EGRESS, programs.program("to_port")),
        )
        tunnels.attach(self.netlink, self._devices(), programs, sealed=self.interfaces.sealed)

    def digest(self, shared: Mapping[str, int]) -> bytes:
        """Return a digest of the attached programs, and the settings and maps that they need."""
        setup = (
            self.interfaces.sealed,
            tc.program_id(self.netlink, tc.SHARED_INGRESS),
            tc.program_id(self.netlink, tc.SHARED_EGRESS),
            tc.program_id(self.host, tc.ingress(self.uplink[0])),
            tunnels.program_ids(self.netlink, self._devices()),
            sorted(map(libbpf.id_of_map, shared.values())),
        )
        return stamps.digest(self._settings(), repr(setup).encode())

    def _devices(self) -> list[int]:
        return sorted(device.index for device in self.interfaces.devices)

    def _settings(self) -> bytes:
        first_port, end = min(device.source_ports for device in self.interfaces.devices)
        return _UPLINK.pack(*self.uplink, first_port, end - first_port)


class Loader:
    """Holds the host's programs and the shared maps, and gives routers their programs.

    Args:
        objects: the content of each file in :data:`OBJECTS`.
        on_underlay: the id of a previous agent's program on the underlay's ingress.
        in_router: the id of such a program on a router's ports.

    Attributes:
        host: the programs for the underlay.

    Raises:
        HostError: the kernel refused.
    """

    def __init__(
        self, objects: Mapping[str, bytes], on_underlay: int | None, in_router: int | None
    ) -> None:
        self._objects = objects
        self._build = stamps.digest(VERSION.encode(), *objects.values())
        self._sealed: libbpf.Programs | None = None  # holds the cache of the sealed routers
        with libbpf.maps_of(on_underlay or in_router) as maps:
            kept = list(_KEPT)
            if Stamp.BUILD.matches(maps, self._build):
                kept += _COMMON
                if on_underlay:  # A router's cache may be the sealed one, which is not the host's.
                    kept += _CACHE
            self.host = self._load("host.o", _select(maps, kept), "from_underlay")

    def close(self) -> None:
        """Close all descriptors. Attached programs keep running."""
        self.host.close()
        if self._sealed is not None:
            self._sealed.close()

    def adopt(self, router: RouterHooks) -> int | None:
        """Return the id of the program on a router's ports, or None if any program is wrong.

        Those of another build are always wrong, because they do not have our shared maps.
        """
        program = tc.program_id(router.netlink, tc.SHARED_INGRESS)
        with libbpf.maps_of(program) as maps:
            wanted = router.digest(self._shared_maps(router, maps))
            return program if Stamp.SETUP.matches(maps, wanted) else None

    def equip(self, router: RouterHooks) -> int:
        """Load and attach a router's programs, keeping the old counters.

        Return the id of the program on its ports. No descriptor stays open.
        """
        with libbpf.maps_of(tc.program_id(router.netlink, tc.SHARED_INGRESS)) as maps:
            shared = self._shared_maps(router, maps)
            name = "sealed.o" if router.interfaces.sealed else "router.o"
            programs = self._load(name, shared | _select(maps, ["traffic"]), "into_router")
        with programs:
            programs.bind("into_router", "traffic")  # Keep the counts from before sealing.
            router.attach(programs)
            Stamp.SETUP.write(programs, router.digest(shared))
            return programs.program_id("into_router")

    def _shared_maps(self, router: RouterHooks, present: Mapping[str, int]) -> dict[str, int]:
        """Return the descriptors of the maps that a router must share with others, by name.

        If the first sealed router is intact, its ``present`` cache becomes that of all sealed ones.
        """
        common = {name: self.host.map(name) for name in _COMMON}
        owner = self.host
        if router.interfaces.sealed:
            if self._sealed is None:
                with_cache = common | _select(present, _CACHE)
                is_intact = Stamp.SETUP.matches(present, router.digest(with_cache))
                kept = with_cache if is_intact else common
                self._sealed = libbpf.Programs(self._objects["sealed.o"], kept, only_maps=True)
            owner = self._sealed
        return common | {name: owner.map(name) for name in _CACHE}

    def _load(self, name: str, shared: Mapping[str, int], anchor: str) -> libbpf.Programs:
        """Load an object file. The next agent finds the maps through its program ``anchor``."""
        with contextlib.ExitStack() as cleanup:
            programs = cleanup.enter_context(libbpf.Programs(self._objects[name], shared))
            for map_name in (*_COMMON, *_CACHE, stamps.MAP):
                programs.bind(anchor, map_name)
            Stamp.BUILD.write(programs, self._build)
            cleanup.pop_all()
        return programs


def _select(maps: Mapping[str, int], names: Iterable[str]) -> dict[str, int]:
    return {name: maps[name] for name in names if name in maps}
