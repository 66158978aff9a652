"""The host's nftables table that reports paths in use and answers to liveness probes.

It only observes packets. Each report is an NFLOG message with the packet's IP header, and a prefix
that says what was seen. This module does no I/O.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final, NamedTuple

from agent.dataplane.names import LIVENESS_LOG_GROUP, LIVENESS_TABLE
from agent.dataplane.plan.liveness_detector import Path
from agent.dataplane.plan.liveness_probe import Origins
from agent.dataplane.plan.matches import (
    FROM_ENCRYPTED_PORT,
    FROM_PLAIN_PORT,
    IP,
    VNI,
    VNI_IN,
    VNI_SET,
)
from agent.dataplane.plan.probe_packet import OLD_PROBE_VNI, PROBE_VNI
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
    """Return the table for tunnels with this UDP port and IP version."""
    ip = IP[version]
    address = f"ipv{version}_addr"
    # Probes and their answers must not count as traffic, or probing would never end.
    is_traffic = (
        f"{_IS_UNICAST} {_ETHER_TYPE} != {_ARP} {VNI} != {PROBE_VNI} {VNI} != {OLD_PROBE_VNI}"
    )
    sent = []
    for kind, source_port in (("plain", FROM_PLAIN_PORT), ("encrypted", FROM_ENCRYPTED_PORT)):
        sent.append(
            f"{source_port} {ip} daddr != @{kind} "
            f"{is_traffic} {ip} daddr @peers add @{kind} {{ {ip} daddr }} {_log(f'used {kind}')}"
        )
    received = f"{_IS_ARP_REPLY} udp dport {port} {_IS_VXLAN} {ip} saddr @peers goto answer"
    # NAT may have changed the source port, so only the VNI tells which path has answered.
    answer = (
        f"{VNI_IN} @encrypted-networks {_log('answered encrypted')}",
        f"{VNI_IN} @plain-networks {_log('answered plain')}",
    )
    return Table(
        name=NAME,
        # The host's firewall comes after the first chain and before the second one, so that a
        # packet that it drops counts as sent but not as received.
        chains={
            "output": Chain("output priority -10000", (f"{_IS_VXLAN} udp dport {port} goto sent",)),
            "sent": Chain("", tuple(sent)),
            "input": Chain("input priority 10000", (received,)),
            "answer": Chain("", answer),
        },
        sets={"peers": address, "plain-networks": VNI_SET, "encrypted-networks": VNI_SET},
        logs={"plain": f"{address}; {_RECENT}", "encrypted": f"{address}; {_RECENT}"},
    )


def _log(prefix: str) -> str:
    return f'log prefix "{prefix}" group {LIVENESS_LOG_GROUP} queue-threshold 1'


def elements(origins: Origins) -> Elements:
    """Return the table's set elements for the paths that can be probed."""
    sets: dict[str, dict[str, str]] = {"peers": {}, "plain-networks": {}, "encrypted-networks": {}}
    for path, path_origins in origins.items():
        sets["peers"][str(path.vtep)] = ""
        vnis = sets["encrypted-networks" if path.encrypted else "plain-networks"]
        for origin in path_origins:
            vnis[str(origin.vni)] = ""
    return sets


def parse_report(prefix: str, header: bytes) -> Report | None:
    """Decode an NFLOG message, or return None if another program's rule has sent it."""
    if prefix not in _PREFIXES or len(header) < HEADER_SIZE:
        return None
    is_answer, encrypted = _PREFIXES[prefix]
    version = 6 if header[0] >> 4 == 6 else 4
    peer = _SOURCE[version] if is_answer else _DESTINATION[version]
    return Report(Path(ip_address(header[peer]), encrypted), is_answer)
