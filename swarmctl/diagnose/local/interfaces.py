"""Finds other programs' network interfaces that conflict with ours. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from swarm.contract import VXLAN_PORT
from swarmctl.diagnose.check import Check, passed, warning

Links = Sequence[Mapping[str, Any]]
"""Network interfaces in the format of :func:`swarmctl.diagnose.local.netstate.dump`."""

LIKELY_VNIS: Final = range(4096, 8192)
"""The VNIs that a swarm allocates first, which other VXLAN devices should avoid."""
_EXTENSIONS: Final = {"vxlan_collect_metadata": "external", "vxlan_gbp": "gbp", "vxlan_gpe": "gpe"}
_OUR_GROUP: Final = 0x6F76


def judge_vxlan_devices(links: Links, vxlan_port: int = VXLAN_PORT) -> Check:
    """Check that other programs' VXLAN devices can share the data path port.

    The agent's own devices are in other network namespaces, so ``links`` does not include them.
    """
    devices = {}
    for link in links:
        info = link.get("linkinfo", {})
        if info.get("info_kind") == "vxlan" and info["info_data"]["vxlan_port"] == vxlan_port:
            devices[link["ifname"]] = info["info_data"]
    port = f"UDP port {vxlan_port}"
    otherwise = "or create the swarm with --data-path-port"
    for name, device in devices.items():
        for key, option in _EXTENSIONS.items():
            if device.get(key, 0) != 0:
                text = f"{name} of another program cannot share {port}, because of '{option}'"
                return warning("vxlan", text, f"give it another port, {otherwise}")
        vni = device["vxlan_id"]
        if vni in LIKELY_VNIS:
            text = f"{name} of another program uses VNI {vni} on {port}, which a network may need"
            return warning("vxlan", text, f"give it a VNI from 2 to 4095, {otherwise}")
    if devices:
        return passed("vxlan", f"{', '.join(devices)} of another program can share {port}")
    return passed("vxlan", f"no other program uses VXLAN on {port}")


def judge_names_with_firewalld(links: Links) -> Iterator[Check]:
    """Warn about host interfaces that firewalld would mistake for container interfaces."""
    for link in links:
        if link["ifname"].startswith("gw") and link.get("group") != _OUR_GROUP:
            yield warning(
                "interfaces",
                f"firewalld may trust {link['ifname']}, like containers' interfaces (gw+)",
                "give it a name that does not begin with 'gw'",
            )
