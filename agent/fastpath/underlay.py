"""Attaches BPF programs to the underlay interface without disturbing its tc configuration.

tcx (Linux 6.6) needs no qdisc, which leaves the administrator free to add one. But it runs before
all filters, so cached packets would bypass traffic shaping. If the interface has a suitable qdisc,
the programs are therefore attached as late filters instead. Without tcx, a ``clsact`` qdisc is
added.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from agent.fastpath import libbpf, tc
from agent.linux.rtnetlink import LOOPBACK, Link, RouteSocket
from swarm.errors import HostError
from swarm.reports.problems import FixableHostError


class Place(NamedTuple):
    """The ways to attach a BPF program: a tcx hook, or a tc hook on one of ``qdiscs``."""

    program: str
    tcx: int
    hook: Callable[[int], tc.Hook]
    qdiscs: tuple[str, ...]


class Places(NamedTuple):
    """The places of a pair of programs. The next agent looks for ``egress``."""

    egress: Place
    ingress: Place


def places(egress: str, ingress: str, priority: int = tc.PRIORITY) -> Places:
    """Return the places for the programs with these names."""
    return Places(
        Place(egress, 47, partial(tc.egress, priority=priority), ("clsact",)),
        Place(ingress, 46, partial(tc.ingress, priority=priority), ("clsact", "ingress")),
    )


TUNNELS: Final = places("to_underlay", "from_underlay")
EGRESS, INGRESS = TUNNELS


def has_tcx() -> bool:
    with contextlib.suppress(HostError):  # without libbpf
        return libbpf.tcx_programs(LOOPBACK, INGRESS.tcx) is not None
    return False


def find(netlink: RouteSocket, pair: Places = TUNNELS) -> tuple[int, int | None]:
    """Find the interface with our programs, and return its index and ingress program id."""
    qdiscs = tc.qdiscs(netlink)

    def program_id(index: int, place: Place) -> int | None:
        if qdiscs.get(index) in place.qdiscs:
            return tc.program_id(netlink, place.hook(index)) or tcx_id(index, place)
        return tcx_id(index, place)

    candidates = dict(socket.if_nameindex()) if has_tcx() else qdiscs
    for index in candidates:
        if program_id(index, pair.egress):
            return index, program_id(index, pair.ingress)
    return 0, None


def is_ethernet(link: Link) -> bool:
    return len(link.mac) == len("00:00:00:00:00:00")


def check(netlink: RouteSocket, link: Link) -> None:
    """Raise HostError if the BPF programs cannot be attached to an interface."""
    if not is_ethernet(link):  # A router may have failed to become sealed.
        raise HostError(f"{link.name} is not an Ethernet interface")
    check_qdisc(netlink, link)


def check_qdisc(netlink: RouteSocket, link: Link) -> None:
    """Raise HostError if an interface's qdisc leaves no place for a program on its egress."""
    if not has_tcx() and tc.qdiscs(netlink).get(link.index, "clsact") != "clsact":
        raise FixableHostError(
            f"{link.name} has an 'ingress' qdisc",
            "use Linux 6.6 or newer, or replace it with 'clsact'"
            " and write 'ingress' instead of 'parent ffff:' in its filters",
        )


def attach(
    netlink: RouteSocket, index: int, programs: libbpf.Programs, pair: Places = TUNNELS
) -> None:
    """Attach, replace or move an interface's BPF programs, without a gap in between."""
    if not has_tcx():
        netlink.request(tc.add_qdisc(index))
    qdisc = tc.qdiscs(netlink).get(index)
    for place in pair:
        program = programs.program(place.program)
        wanted = programs.program_id(place.program)
        in_tcx = tcx_id(index, place)
        if qdisc in place.qdiscs:
            if tc.program_id(netlink, place.hook(index)) != wanted:
                netlink.request(tc.put_filter(place.hook(index), program))
            if in_tcx:
                libbpf.tcx_detach(index, place.tcx, in_tcx)
        elif in_tcx != wanted:
            libbpf.tcx_attach(index, place.tcx, program, in_tcx)


def detach(netlink: RouteSocket, index: int, pair: Places = TUNNELS) -> None:
    """Remove the programs from an interface, and a ``clsact`` qdisc that has no other filters."""
    for place in reversed(pair):
        if in_tcx := tcx_id(index, place):
            libbpf.tcx_detach(index, place.tcx, in_tcx)
    hooks = [place.hook(index) for place in reversed(pair)]
    netlink.request(*map(tc.delete_filter, hooks))
    if tc.qdiscs(netlink).get(index) == "clsact" and not any(
        tc.filters(netlink, hook) for hook in hooks
    ):
        netlink.request(tc.delete_qdisc(index))


def tcx_id(index: int, place: Place) -> int | None:
    """Return the id of our program on an interface's tcx hook, or None."""
    if not has_tcx():
        return None
    programs = libbpf.tcx_programs(index, place.tcx) or {}
    return programs.get(place.program)
