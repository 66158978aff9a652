"""Defers the parts of the fast path that an upgrade cannot start without losing packets.

Compatibility with 0.3 and earlier: the kernel briefly stops an interface when a qdisc is added. A
marker file in the run directory records which interfaces already have one. Release 0.1.0 had no
fast path and wrote no marker. Up to 0.3.0, the marker was empty and the routing mesh had no qdisc.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from agent.dataplane.model import DataplaneSettings
from agent.dataplane.names import HOST_SCOPE, MESH_PEER, PORT_PREFIX
from agent.fastpath import UPLINK
from agent.linux.rtnetlink import RouteSocket
from agent.linux.sysctl import IpSysctls
from swarm.reports.problems import Problem

_MARKER = "fast-path"
_COMPLETE = b"mesh"
_REMEDY: Final = (
    "it starts with the next boot,"
    " or when you restart the daemon once with --no-fast-path and once without"
)
_EVERYTHING: Final = Problem(
    text="starting it could drop packets of the containers that ran before the upgrade",
    remedy=_REMEDY,
)
_MESH: Final = Problem(
    text="only for the routing mesh, where starting it during the upgrade could drop packets",
    remedy=_REMEDY,
)


class Router(NamedTuple):
    """The state of a router that a previous agent created."""

    name: str
    is_ingress: bool
    has_ports: bool
    has_programs: bool
    has_connections: bool


def inspect(name: str) -> Router:
    """Return the state of a router. Must be called in the router's network namespace."""
    with RouteSocket() as netlink, IpSysctls() as sysctls:
        links = {link.name for link in netlink.links()}
        return Router(
            name,
            is_ingress=MESH_PEER in links,
            has_ports=any(link.startswith(PORT_PREFIX) for link in links),
            has_programs=UPLINK in links,
            has_connections=sysctls.read("net/netfilter/nf_conntrack_count") != "0",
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
    with contextlib.suppress(OSError):  # the next agent then uses the ordinary path
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.write_bytes(b"" if reasons else _COMPLETE)
    return reasons


def remove_marker(settings: DataplaneSettings) -> None:
    (settings.run_dir / _MARKER).unlink(missing_ok=True)
