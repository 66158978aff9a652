"""Builds the objects of the IPsec namespace, and the host's rules for ESP. This module does no I/O.

The namespace has the tunnel address, one link to the host, and the sockets of the encrypted
networks' VXLAN devices. The host neither routes packets into it, nor forwards those that come out.
Only the rules of this module pass ESP on, through the hooks that the host's own packets traverse:

- Outbound, ``dup`` turns a packet from the link into one that the host sends itself.
- Inbound, ``dup`` sends a packet that the firewall has accepted to ``lo``, which every firewall
  allows. From there, ``fwd`` passes it to the link.

No rule hooks into the link or names its index, because a saved ruleset must load without it.
``agent/fastpath/esp.c`` caches the verdicts. Decision 0028 in ``docs/decisions`` has the reasons.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from agent.dataplane.model import DataplaneSettings
from agent.dataplane.names import (
    DEVICE_GROUP,
    ESP_MARK,
    ESP_PORT,
    ESP_TABLE,
    IPSEC_DEVICE,
    IPSEC_PEER,
    IPSEC_PROTOCOL,
    IPSEC_ROUTING_TABLE,
    TABLE,
    TUNNEL_ZONE,
)
from agent.dataplane.plan import liveness_rules
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import ICMP_ERRORS, IP, IS_ESP_IN_UDP, VNI
from agent.dataplane.plan.objects import (
    Address,
    KernelObject,
    PlannedTable,
    Route,
    RoutingRule,
    SetElement,
    Sysctl,
)
from agent.dataplane.plan.probe_packet import PROBE_SPI, PROBE_VNI, VXLAN_FLAGS
from agent.linux.rtnetlink import Rule
from agent.nft.table import Chain

KERNEL_OPTIONS: Final = "CONFIG_NFT_DUP_IPV4, CONFIG_NFT_DUP_IPV6 and CONFIG_NFT_FWD_NETDEV"

_FROM_NAMESPACE: Final = f'iifname "{IPSEC_DEVICE}"'
_ENTERING: Final = "6f76:1"
"""The priority of a packet that is on its way into the namespace."""
_SPIS: Final = "spis"
_LOOPBACK: Final = {4: "127.0.0.1", 6: "::1"}
_EVERYWHERE: Final = {4: ipaddress.ip_network("0.0.0.0/0"), 6: ipaddress.ip_network("::/0")}
_TTL: Final = {4: "ip ttl", 6: "ip6 hoplimit"}
_USUAL_TTL: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Wiring:
    """The facts about a host that the rules depend on.

    Attributes:
        settings: the node's settings.
        link: the index of the host's end of the link.
        can_rewrite: whether nftables may write to packet headers.
        can_log: whether it has NFLOG, which liveness needs.
        source_routed: the underlay's index and name, if the host may route by source address.
    """

    settings: DataplaneSettings
    link: int
    can_rewrite: bool = True
    can_log: bool = True
    source_routed: tuple[int, str] | None = None

    @property
    def version(self) -> int:
        return self.settings.vtep.version


# --- inside the namespace --------------------------------------------------------------------


def namespace_objects(wiring: Wiring) -> Iterator[KernelObject]:
    """Yield the namespace's objects, other than its link and IPsec.

    Its packets have a TTL of 1, so the host cannot forward them even if all rules are flushed.
    """
    ttl = str(1 if wiring.can_rewrite else _USUAL_TTL)
    if wiring.version == 4:
        general = {"ip_default_ttl": ttl, "ip_forward": "0", "conf/all/rp_filter": "0"}
        general["ip_early_demux"] = "0"  # No socket is connected.
        # The host reports its own MTU from the same address. There is no inbound policy to check.
        of_link = {"rp_filter": "0", "accept_local": "1", "disable_policy": "1"}
    else:
        general = {"conf/lo/disable_ipv6": "0"}
        of_link = {"hop_limit": ttl, "disable_ipv6": "0", "accept_ra": "0"}
    folder = f"net/ipv{wiring.version}"
    for key, value in general.items():
        yield Sysctl(path=f"{folder}/{key}", value=value)
    for key, value in of_link.items():
        yield Sysctl(path=f"{folder}/conf/{IPSEC_PEER}/{key}", value=value, ifname=IPSEC_PEER)
    address = ipaddress.ip_interface(wiring.settings.source)
    yield Address(ifname=IPSEC_PEER, address=address, prefix_route=False)
    yield Route(target=_EVERYWHERE[wiring.version], kind="unicast", ifname=IPSEC_PEER)
    yield namespace_table(wiring)


def namespace_table(wiring: Wiring) -> PlannedTable:
    """Return the table that refuses plain text from the host, and observes paths for liveness."""
    settings = wiring.settings
    received = [
        f"{IS_ESP_IN_UDP} accept",
        f"meta ipsec missing udp dport {settings.port} counter drop",
    ]
    if settings.behind_nat and wiring.version == 4:
        # NAT cannot correct an encrypted checksum, and ESP has authenticated the packet.
        received.append(f"udp dport {settings.port} udp checksum set 0")
    chains: dict[str, Chain] = {}
    sets: dict[str, str] = {}
    if wiring.can_log:
        received.append(liveness_rules.encrypted_answer(settings.port))
        chains, sets = liveness_rules.encrypted_use(settings.port, wiring.version)
    chains["input"] = Chain("input priority 0", tuple(received))
    return build_table("inet", TABLE, chains, sets=sets)


# --- on the host -----------------------------------------------------------------------------


def host_objects(wiring: Wiring) -> Iterator[KernelObject]:
    """Yield the host's objects, other than the link and the elements of :func:`inbound_spi`."""
    yield from host_tables(wiring)
    if wiring.version == 6:
        path = f"net/ipv6/conf/{IPSEC_DEVICE}/disable_ipv6"
        yield Sysctl(path=path, value="0", ifname=IPSEC_DEVICE)
    if not wiring.can_rewrite:  # Nothing could raise a TTL of 1, so a route takes its place.
        table = IPSEC_ROUTING_TABLE
        target = _EVERYWHERE[wiring.version]
        yield Route(target=target, kind="unreachable", table=table, protocol=IPSEC_PROTOCOL)
        rule = Rule(version=wiring.version, table=table, priority=1, inbound=IPSEC_DEVICE)
        yield RoutingRule(rule=rule)


def host_tables(wiring: Wiring) -> Iterator[PlannedTable]:
    """Yield the tables that pass ESP between the host's stack and the namespace."""
    ip = IP[wiring.version]
    is_esp_in_udp = f"{IS_ESP_IN_UDP} udp dport {wiring.settings.port}"
    leaving = (f"{is_esp_in_udp} goto send", "meta l4proto 50 goto send", "counter drop")
    # A copy is untracked and routed by its destination alone. Setting a zone has it tracked again,
    # and changing its mark routes it like any other packet, also into the host's own IPsec.
    is_copy = f"meta mark {ESP_MARK:#x}"
    sent = (
        f"{is_copy} meta l4proto udp meta mark set 0 ct zone set {TUNNEL_ZONE}",
        f"{is_copy} meta mark set 0 ct zone set 0",
    )
    chains = {
        "prerouting": Chain("prerouting priority -350", (f"{_FROM_NAMESPACE} goto leave",)),
        "leave": Chain("", leaving),
        "output": Chain("output priority -350", sent, "route"),
        "input": Chain("input priority 501", tuple(_input_rules(wiring))),
        **_passing_chains(wiring),
    }
    yield build_table(ip, ESP_TABLE, chains, sets={_SPIS: "typeof esp spi"})
    forward = f"fwd {ip} to {wiring.settings.source} device {_unnamed(wiring.link)}"
    hook = 'ingress device "lo" priority -500'
    enter = Chain(hook, (f"meta priority {_ENTERING} {forward}",))
    yield build_table("netdev", ESP_TABLE, {"enter": enter})


def _input_rules(wiring: Wiring) -> Iterator[str]:
    """Yield the rules for the packets that the host's firewall has accepted."""
    port = wiring.settings.port
    error = ICMP_ERRORS[wiring.version]
    if wiring.settings.esp_in_udp:
        yield f"{IS_ESP_IN_UDP} udp dport {port} goto receive-udp"
        yield f"{error.too_big} {error.about_esp_in_udp(port)} jump copy"
    # Containers have raw sockets by default, so they could send IP protocol 50.
    yield f"meta l4proto 50 iifgroup {DEVICE_GROUP} drop"
    yield f"esp spi @{_SPIS} goto receive"
    yield f"{error.too_big} {error.about_protocol(50)} jump copy"


def _passing_chains(wiring: Wiring) -> dict[str, Chain]:
    """Return the chains that send a packet from the namespace, or pass one on to it."""
    ip = IP[wiring.version]
    prepare = f"meta mark set {ESP_MARK:#x}"
    if wiring.can_rewrite:
        prepare += f" {_TTL[wiring.version]} set {_USUAL_TTL + 1}"  # dup lowers it.
    send = [prepare, f"dup to {ip} daddr", "drop"]
    if wiring.source_routed is not None:
        index, name = wiring.source_routed
        through = f'fib daddr oifname "{name}" dup to {ip} daddr device {_unnamed(index)} drop'
        send.insert(1, through)
    # Without the other table, a copy would come back here.
    copy = f"meta priority != {_ENTERING} meta priority set {_ENTERING}"
    chains = {
        "send": Chain("", tuple(send)),
        "copy": Chain("", (f"{copy} dup to {_LOOPBACK[wiring.version]}",)),
        "receive": Chain("", ("jump copy", "drop")),
    }
    if wiring.settings.esp_in_udp:
        # Compatibility with 0.13: its rule lists VNI 1, and replacing the table can lose packets.
        is_probe = f"@th,64,32 {PROBE_SPI:#x} {VNI} {{ 1, {PROBE_VNI} }}"
        # In IPv4 a checksum of 0 means "none", but nftables would update it like any other.
        clear_checksum = "udp checksum set 0" if wiring.version == 4 else ""
        rules = (
            f"{is_probe} @th,64,32 set {VXLAN_FLAGS:#x} {clear_checksum} accept",
            # A raw write is cheaper, but updates no checksum.
            f"@th,16,16 set {ESP_PORT} @th,48,16 set 0 goto receive",
        )
        chains["receive-udp"] = Chain("", rules)
    return chains


def inbound_spi(version: int, spi: int) -> SetElement:
    """Return the set element that passes an association in Docker's format to the namespace.

    Other packets of IP protocol 50 may belong to the host's own IPsec.
    """
    return SetElement(family=IP[version], table=ESP_TABLE, set=_SPIS, value=str(spi), is_last=True)


def _unnamed(index: int) -> str:
    """Return an expression for an interface's index that nft does not list as its name."""
    return f"numgen inc mod 1 offset {index}"
