"""Defers the parts of the fast path that an upgrade cannot start without losing packets.

Compatibility with 0.3 and earlier: the kernel briefly stops an interface when a qdisc is added. A
marker file in the run directory records which interfaces already have one. Release 0.1.0 had no
fast path and wrote no marker. Up to 0.3.0, the marker was empty and the routing mesh had no qdisc.

Compatibility with 0.7 and earlier: routers that are sealed now had no programs, and so no qdiscs.
They are recognised by that, which stays true after a downgrade. A second marker says that the
previous agent did not use the fast path at all, so that turning it on defers nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from agent.dataplane.model import DataplaneSettings
from agent.dataplane.names import HOST_SCOPE, MESH_PEER, PORT_PREFIX
from agent.fastpath import UPLINK, tc, underlay
from agent.fastpath.underlay import AFTER_UPGRADE
from agent.linux.rtnetlink import RouteSocket
from agent.linux.sysctl import IpSysctls
from swarm.reports.problems import Problem

_MARKER = "fast-path"
_COMPLETE = b"mesh"
_UNUSED_MARKER = "fast-path-unused"
_EVERYTHING: Final = Problem(
    text="starting it could drop packets of the containers that ran before the upgrade",
    remedy=AFTER_UPGRADE,
)
_MESH: Final = Problem(
    text="only for the routing mesh, where starting it during the upgrade could drop packets",
    remedy=AFTER_UPGRADE,
)
_SEALING: Final = Problem(
    text="only for networks that did not have it before the upgrade, where starting it could drop "
    "packets",
    remedy=AFTER_UPGRADE,
)


class Router(NamedTuple):
    """The state of a router that a previous agent created.

    ``program`` is the id of the BPF program on its ports, and ``is_sealed`` says which kind it is.
    """

    name: str
    is_ingress: bool
    has_ports: bool
    has_programs: bool
    has_connections: bool
    program: int | None
    is_sealed: bool

    @property
    def is_in_use(self) -> bool:
        return self.has_connections if self.is_ingress else self.has_ports


class Unsealed(NamedTuple):
    """The routers that cannot be sealed without losing packets.

    Attributes:
        without_programs: their ports would need qdiscs, so they use the ordinary path.
        with_programs: their VXLAN devices would need qdiscs, so they keep their kind of programs.
    """

    without_programs: set[str]
    with_programs: set[str]

    def veto(self, router: str, *, sealed: bool) -> Problem | None:
        """Return the reason why a router must not get programs now, or None."""
        if not sealed:  # Unsealed routers need no deferral.
            self.without_programs.discard(router)
        return _SEALING if router in self.without_programs else None

    def forget(self, router: str) -> None:
        self.without_programs.discard(router)
        self.with_programs.discard(router)


def inspect(name: str) -> Router:
    """Return the state of a router. Must be called in the router's network namespace."""
    with RouteSocket() as netlink, IpSysctls() as sysctls:
        links = {link.name: link for link in netlink.links()}
        uplink = links.get(UPLINK)
        program = tc.program_id(netlink, tc.SHARED_INGRESS)  # It outlasts a deleted uplink.
        return Router(
            name,
            is_ingress=MESH_PEER in links,
            has_ports=any(link.startswith(PORT_PREFIX) for link in links),
            has_programs=uplink is not None or program is not None,
            has_connections=sysctls.read("net/netfilter/nf_conntrack_count") != "0",
            program=program,
            is_sealed=uplink is not None and not uplink.up,
        )


def deferred(settings: DataplaneSettings, existing: Iterable[Router]) -> dict[str, Problem]:
    """Return the reasons to defer the fast path, by scope.

    An entry for the host applies to all routers.
    """
    marker = settings.run_dir / _MARKER
    with contextlib.suppress(OSError):
        if marker.read_bytes() == _COMPLETE:
            return {}
    routers = list(existing) if settings.fast_path else []
    has_containers = any(router.has_ports for router in routers)
    if has_containers and not marker.exists():
        return {HOST_SCOPE: _EVERYTHING}
    # With the first router, the host's interface may get a qdisc, too.
    disturbs_host = has_containers and not any(router.has_programs for router in routers)
    reasons = {
        router.name: _MESH
        for router in routers
        if router.is_ingress and (router.has_connections or disturbs_host)
    }
    with contextlib.suppress(OSError):  # If this fails, the next agent defers the fast path.
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.write_bytes(b"" if reasons else _COMPLETE)
    return reasons


def unsealed(
    settings: DataplaneSettings, existing: Iterable[Router], *, is_loaded: bool
) -> Unsealed:
    """Return the routers that must not be sealed yet, and record ``is_loaded`` for next time."""
    marker = settings.run_dir / _UNUSED_MARKER
    found = Unsealed(set(), set())
    for router in existing if is_loaded and not marker.exists() else ():
        if router.is_in_use and not router.has_programs:
            found.without_programs.add(router.name)
        elif router.is_in_use and not router.is_sealed and not underlay.has_tcx():
            found.with_programs.add(router.name)
    with contextlib.suppress(OSError):  # If this fails, the next agent defers too much.
        if is_loaded:
            marker.unlink(missing_ok=True)
        else:
            marker.touch()
    return found


def remove_markers(settings: DataplaneSettings) -> None:
    for name in (_MARKER, _UNUSED_MARKER):
        (settings.run_dir / name).unlink(missing_ok=True)
