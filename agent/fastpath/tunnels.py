"""Attaches the program ``to_tunnel`` to a router's VXLAN devices, in the router's namespace.

It uses only tcx (Linux 6.6), because adding a qdisc would briefly stop a device that is in use.
Without the program, outbound packets that the router must see also pass the VXLAN device.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from agent.fastpath import libbpf, underlay

_PROGRAM: Final = "to_tunnel"
_HOOK: Final = underlay.EGRESS.tcx


def program_ids(devices: Iterable[int]) -> dict[int, int | None]:
    """Return the id of our program on each device, or None. Without tcx, the result is empty."""
    if not underlay.has_tcx():
        return {}
    return {index: (libbpf.tcx_programs(index, _HOOK) or {}).get(_PROGRAM) for index in devices}


def attach(devices: Iterable[int], programs: libbpf.Programs) -> None:
    """Attach the program to each device, or replace an earlier one."""
    for index, earlier in program_ids(devices).items():
        libbpf.tcx_attach(index, _HOOK, programs.program(_PROGRAM), earlier)


def detach(devices: Iterable[int]) -> None:
    for index, program_id in program_ids(devices).items():
        if program_id is not None:
            libbpf.tcx_detach(index, _HOOK, program_id)
