"""The nftables rules that report paths in use and answers to liveness probes.

The host has a table for the plain paths, and the IPsec namespace has rules for the encrypted ones.
They only observe packets. Each report is an NFLOG message with the packet's IP header, and a prefix
that says what was seen. This module does no I/O.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final, NamedTuple

from agent.dataplane.names import LIVENESS_LOG_GROUP, LIVENESS_TABLE
from agent.dataplane.plan.liveness_detector import Path
from agent.dataplane.plan.liveness_probe import Origins
from agent.dataplane.plan.matches import (
    IP,
    VNI,
    VNI_IN,
    VNI_SET,
)
from agent.dataplane.plan.probe_packet import PROBE_VNI
from agent.nft.table import Chain, Elements, Table

NAME: Final = f"inet {LIVENESS_TABLE}"
HEADER_SIZE: Final = 40
"""Number of bytes of each packet that a report must include."""

_RECENT: Final = "size 65535; flags dynamic,timeout; timeout 500ms"
"""Options of the sets that limit the reports about each path to two a second."""

# Offsets are in bits from the UDP header. The inner Ethernet frame begins at 128.
_IS_VXLAN: Final = "@th,64,8 0x08"
_IS_UNICAST: Final = "@th,128,8 & 0x01 == 0"
_ETHER_TYPE: Final = "@th,224,16"
_ARP: Final = "0x0806"
_IS_ARP_REPLY: Final = f"{_ETHER_TYPE} {_ARP} @th,288,16 2"

_IS_TRAFFIC: Final = f"{_IS_UNICAST} {_ETHER_TYPE} != {_ARP} {VNI} != {PROBE_VNI}"
"""Excludes probes and their answers, or probing would never end."""

_SOURCE: Final = {4: slice(12, 16), 6: slice(8, 24)}
_DESTINATION: Final = {4: slice(16, 20), 6: slice(24, 40)}
_PREFIXES: Final = {
    "used plain": (False, False),
    "used encrypted": (False, True),
    "answered plain": (True, False),
    "answered encrypted": (True, True),
}
"""For each log prefix, whether it reports an answer and whether the path is encrypted."""


class Report(NamedTuple):
    """A kernel notification of either a probe's answer or outbound traffic on a path."""

    path: Path
    is_answer: bool


def table(port: int, version: int) -> Table:
    """Return the host's table for tunnels with this UDP port and IP version."""
    ip = IP[version]
    received = f"{_is_answer(port)} {ip} saddr @peers {VNI_IN} @plain-networks"
    # The host's firewall comes after the output chain and before the input chain, so that a packet
    # that it drops counts as sent but not as received.
    chains, logs = _use("plain", port, version, f"{ip} daddr @peers")
    chains["input"] = Chain("input priority 10000", (f"{received} {_log('answered plain')}",))
    sets = {"peers": f"ipv{version}_addr", "plain-networks": VNI_SET}
    return Table(name=NAME, chains=chains, sets=sets, logs=logs)


def encrypted_use(port: int, version: int) -> tuple[dict[str, Chain], dict[str, str]]:
    """Return the IPsec namespace's chains that report paths in use, and their sets."""
    return _use("encrypted", port, version, "")


def encrypted_answer(port: int) -> str:
    """Return the rule for the IPsec namespace's input hook that reports answers."""
    return f"{_is_answer(port)} {_log('answered encrypted')}"


def _use(kind: str, port: int, version: int, match: str) -> tuple[dict[str, Chain], dict[str, str]]:
    peer = f"{IP[version]} daddr"
    report = f"add @{kind} {{ {peer} }} {_log(f'used {kind}')}"
    sent = f"{_IS_VXLAN} udp dport {port} {peer} != @{kind} {_IS_TRAFFIC} {match} {report}"
    chains = {"output": Chain("output priority -10000", (sent,))}
    return chains, {kind: f"ipv{version}_addr; {_RECENT}"}


def _is_answer(port: int) -> str:
    return f"{_IS_ARP_REPLY} udp dport {port} {_IS_VXLAN}"


def _log(prefix: str) -> str:
    return f'log prefix "{prefix}" group {LIVENESS_LOG_GROUP} queue-threshold 1'


def elements(origins: Origins) -> Elements:
    """Return the set elements of the host's table for the paths that can be probed."""
    sets: dict[str, dict[str, str]] = {"peers": {}, "plain-networks": {}}
    for path, path_origins in origins.items():
        if not path.encrypted:
            sets["peers"][str(path.vtep)] = ""
            sets["plain-networks"] |= {str(origin.vni): "" for origin in path_origins}
    return sets


def parse_report(prefix: str, header: bytes) -> Report | None:
    """Decode an NFLOG message, or return None if another program's rule has sent it."""
    if prefix not in _PREFIXES or len(header) < HEADER_SIZE:
        return None
    is_answer, encrypted = _PREFIXES[prefix]
    version = 6 if header[0] >> 4 == 6 else 4
    peer = _SOURCE[version] if is_answer else _DESTINATION[version]
    return Report(Path(ip_address(header[peer]), encrypted), is_answer)
