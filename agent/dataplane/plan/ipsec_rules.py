"""Builds the nftables tables that keep the plain text of encrypted networks off the wire.

The ``inet`` table filters in the IP stack, and the ``netdev`` table at the underlay device. Either
one stops outgoing plain text if the other is deleted. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from agent.dataplane.names import DEVICE_GROUP, ENCRYPTED_SOURCE_PORTS, IPSEC_REQID, IPSEC_TABLE
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import (
    FROM_ENCRYPTED_PORT,
    FROM_PLAIN_PORT,
    HAS_VNI,
    ICMP_ERRORS,
    IP,
    IS_ESP_IN_UDP,
    VNI,
    VNI_IN,
    VNI_SET,
)
from agent.dataplane.plan.objects import KernelObject, PlannedTable, SetElement
from agent.dataplane.plan.probe_packet import OLD_PROBE_VNI, PROBE_SPI, PROBE_VNI, VXLAN_FLAGS
from agent.nft.table import Chain
from swarm.util.ip import IPAddress

SETS: Final = {"inet": "secured", "netdev": "vnis"}
"""The name of each table's set of encrypted VNIs.

Compatibility with 0.11 and earlier: both were called "vnis", and had another type. The ``inet``
table is rewritten in place, so its set needs a new name. The other is recreated, and after a
downgrade, its elements are put back under the same name.
"""
_FIRST_ENCRYPTED_PORT: Final = ENCRYPTED_SOURCE_PORTS[0]
_HAS_NO_CHECKSUM: Final = "@th,48,16 0"
_DECRYPTED: Final = tuple(f"ipsec in spnum {layer} reqid {IPSEC_REQID}" for layer in range(3))
"""Matches for packets that our associations decrypted, inside up to two layers of other IPsec."""


def ipsec_tables(
    port: int,
    underlay: tuple[int, str] | None,
    *,
    translated: bool = False,
    esp_socket: tuple[IPAddress, int] | None = None,
) -> Iterator[PlannedTable]:
    """Yield the tables that drop packets of encrypted networks outside IPsec.

    Args:
        port: the data path port.
        underlay: index and name of the tunnels' device, or None if the kernel has no egress hook.
        translated: whether this node is behind IPv4 NAT, which cannot correct an encrypted UDP
            checksum. The checksum is then cleared, since ESP has authenticated the packet.
        esp_socket: address and port of the socket that receives ESP in UDP.
    """
    sent = (
        f"{IS_ESP_IN_UDP} meta l4proto udp accept",
        # Packets that are about to be encrypted still look like VXLAN in the postrouting hook.
        # The host's own IPsec is no substitute for ours, because it may end at a gateway.
        f"ipsec out reqid {IPSEC_REQID} meta l4proto udp accept",
        _drop_plain_text("inet", port),
        *_icmp_jumps(port),
    )
    # Another host's packet must not get encrypted here, and a decrypted one must not travel on.
    forwarded = [_drop_plain_text("inet", port)]
    forwarded += [f"{decrypted} counter drop" for decrypted in _DECRYPTED]
    chains = {
        **_icmp_chains("inet"),
        **_input_chains(port, translated=translated),
        "forward": Chain("forward priority -300", tuple(forwarded)),
        "output": Chain("postrouting priority 300", sent),
    }
    if esp_socket is not None:
        chains |= _redirect_chains(port, *esp_socket)
    yield build_table("inet", IPSEC_TABLE, chains, sets={SETS["inet"]: VNI_SET})

    egress = {}
    if underlay is not None:
        # The chain's name contains the device, because some versions of nft do not list it.
        # It contains the index, because the hook is lost when the device is recreated.
        index, device = underlay
        hook = f'egress device "{device}" priority 0'
        egress = _icmp_chains("netdev")
        rules = (_drop_plain_text("netdev", port), *_icmp_jumps(port))
        egress[f"egress-{index}-{device.encode().hex()}"] = Chain(hook, rules)
    yield build_table("netdev", IPSEC_TABLE, egress, sets={SETS["netdev"]: VNI_SET})


def encrypted_vni(vni: int) -> Iterator[SetElement]:
    """Yield the set elements that mark a VNI as encrypted in both tables."""
    for family, name in SETS.items():
        yield SetElement(family=family, table=IPSEC_TABLE, set=name, value=str(vni))


def with_current_set(item: KernelObject) -> KernelObject:
    """Return an earlier release's object as it will be after the rewrite; see :data:`SETS`."""
    if isinstance(item, SetElement) and item.set == "vnis":
        return replace(item, set=SETS[item.family])
    return item


def _drop_plain_text(family: str, port: int) -> str:
    """Return the rule that drops VXLAN packets with the I flag and an encrypted network's VNI."""
    return f"{HAS_VNI} udp dport {port} {VNI_IN} @{SETS[family]} counter drop"


def _input_chains(port: int, *, translated: bool) -> dict[str, Chain]:
    """Return the chains that accept an encrypted network's packets only after decryption.

    Compatibility with 0.7 and earlier: after a downgrade, they recreate the table, with the chain
    "input" at priority -300. Ours comes before it, so that a packet meets at least one of them.
    """
    accept = f"udp dport {port} udp checksum set 0 accept" if translated else "accept"
    rules = (
        # The common packets: ESP in UDP as it arrives, and what it contained.
        f"{IS_ESP_IN_UDP} meta l4proto udp meta ipsec missing accept",
        f"{_DECRYPTED[0]} {FROM_ENCRYPTED_PORT} {accept}",
        f"udp dport {port} goto input-tunnel",
        # Containers have raw sockets by default, so they could send IP protocol 50.
        f"meta l4proto 50 iifgroup {DEVICE_GROUP} drop",
    )
    vxlan = f"{HAS_VNI} {VNI_IN} @{SETS['inet']}"
    tunnel = [f"{decrypted} {vxlan} {accept}" for decrypted in _DECRYPTED]
    tunnel.append(f"{vxlan} counter drop")
    # Docker may still send on a network that this node has left. Neither the VNI nor the source
    # port would identify an ICMP error about such a packet, so no firewall may get to reject it.
    tunnel += [f"{decrypted} {FROM_PLAIN_PORT} drop" for decrypted in _DECRYPTED]
    return {
        "input-guard": Chain("input priority -301", rules),
        "input-tunnel": Chain("", tuple(tunnel)),
    }


def _icmp_jumps(port: int) -> Iterator[str]:
    """Yield the rules that pass outgoing ICMP errors about tunnels to :func:`_icmp_chains`."""
    for version, error in ICMP_ERRORS.items():
        yield f'{error.about_port(port)} oifname != "lo" goto icmp-errors{version}'


def _icmp_chains(family: str) -> dict[str, Chain]:
    """Return the chains that drop ICMP errors that quote a decrypted packet.

    Linux sends such an error unencrypted, for example when a firewall rejects the packet. The VNI
    identifies this node's networks, and the source port those that it has just left.
    """
    chains = {}
    for version, error in ICMP_ERRORS.items():
        from_encrypted_port = f"{error.quoted_source_port} >= {_FIRST_ENCRYPTED_PORT}"
        rules = (
            f"{error.quoted_vni_in} @{SETS[family]} counter drop",
            f"{error.not_about_mtu} {from_encrypted_port} counter drop",
        )
        chains[f"icmp-errors{version}"] = Chain("", rules)
    return chains


def _redirect_chains(port: int, address: IPAddress, socket_port: int) -> dict[str, Chain]:
    """Return the chains that pass ESP in UDP to its socket, after the host's firewall."""
    is_probe = f"@th,64,32 {PROBE_SPI:#x} {VNI} {{ {OLD_PROBE_VNI}, {PROBE_VNI} }}"
    # In IPv4 a checksum of 0 means "none", but nftables would update it like any other.
    clear_checksum = "udp checksum set 0" if address.version == 4 else ""
    received = (
        f"{IS_ESP_IN_UDP} udp dport {port} goto esp-redirect",
        # Only redirected packets may reach the socket, because their senders have been checked.
        f"th dport {socket_port} meta l4proto udp {IP[address.version]} daddr {address} drop",
    )
    redirect = (
        f"{is_probe} @th,64,32 set {VXLAN_FLAGS:#x} {clear_checksum} accept",
        # A raw write is cheaper, but updates no checksum.
        f"{_HAS_NO_CHECKSUM} @th,16,16 set {socket_port} accept",
        f"udp dport set {socket_port} {clear_checksum}",
    )
    return {
        "esp-in-udp": Chain("input priority 500", received),
        "esp-redirect": Chain("", redirect),
    }
