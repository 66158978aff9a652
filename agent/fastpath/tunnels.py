"""Attaches BPF programs to a router's VXLAN devices, in the router's namespace.

They use tcx (Linux 6.6) if possible, because adding a qdisc briefly stops a device that is in use.
On earlier kernels, only a sealed router's devices get a qdisc. Other routers do without their
program there: outbound packets that the router must see then also pass the VXLAN device.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from agent.fastpath import libbpf, tc, underlay
from agent.fastpath.underlay import Place
from agent.linux.rtnetlink import RouteSocket

_EGRESS: Final = underlay.EGRESS._replace(program="to_tunnel")
_INGRESS: Final = underlay.INGRESS._replace(program="from_tunnel")
"""Only sealed routers have a program here."""


def program_ids(netlink: RouteSocket, devices: Iterable[int]) -> dict[tuple[int, str], int | None]:
    """Return the ids of our programs, or None, by a device's index and the program's name."""
    return {
        (index, place.program): _program_id(netlink, index, place)
        for index in devices
        for place in (_EGRESS, _INGRESS)
    }


def attach(
    netlink: RouteSocket, devices: Iterable[int], programs: libbpf.Programs, *, sealed: bool
) -> None:
    """Attach a router's programs to each device, and replace or remove earlier ones."""
    for index in devices:
        for place in (_EGRESS, _INGRESS):
            if underlay.has_tcx() and (sealed or place is _EGRESS):
                earlier = _program_id(netlink, index, place)
                libbpf.tcx_attach(index, place.tcx, programs.program(place.program), earlier)
            elif sealed:
                program = programs.program(place.program)
                netlink.request(tc.add_qdisc(index), tc.put_filter(place.hook(index), program))
            else:
                _detach(netlink, index, place)


def detach(netlink: RouteSocket, devices: Iterable[int]) -> None:
    """Remove the programs from each device. A qdisc stays, because removing it drops packets."""
    for index in devices:
        for place in (_INGRESS, _EGRESS):
            _detach(netlink, index, place)


def _program_id(netlink: RouteSocket, index: int, place: Place) -> int | None:
    if underlay.has_tcx():
        return underlay.tcx_id(index, place)
    return tc.program_id(netlink, place.hook(index))


def _detach(netlink: RouteSocket, index: int, place: Place) -> None:
    if not underlay.has_tcx():
        netlink.request(tc.delete_filter(place.hook(index)))
    elif program_id := underlay.tcx_id(index, place):
        libbpf.tcx_detach(index, place.tcx, program_id)
