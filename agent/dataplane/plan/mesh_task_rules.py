"""Builds the nftables table inside a task with ports in the routing mesh. Does no I/O.

A routing rule sends everything from the task's ingress address back into the mesh
(:mod:`agent.dataplane.plan.reply_rules`). The table handles the cases in which the source
address does not tell the right way:

- A UDP or SCTP server that is bound to all addresses replies from that of the default route. The
  table records the clients seen on the ingress interface, and corrects the replies to them.
- A server opens a connection from the address at which it was reached, as in active FTP or TFTP.
  The mesh has no way out for it. The table gives it the route and address of an unbound socket, so
  outbound rules apply to it, too.
- A task passes its port on with DNAT. Replies get the ingress address back only after routing, so
  the table marks them by their connection's original destination.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from agent.dataplane.names import REPLIES_TABLE
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import IP, SCTP_COOKIE, SCTP_HEARTBEAT
from agent.dataplane.plan.objects import PlannedTable
from agent.dataplane.plan.timeouts import SCTP_CLIENT_MINUTES, UDP_CLIENT_MINUTES
from agent.nft.table import Chain, with_rules
from swarm.util.ip import IPAddress, IPInterface

UDP_CLIENTS: Final = 1 << 20
"""Maximum number of clients of published UDP ports that are tracked per container."""

SCTP_CLIENTS: Final = 1 << 20
"""Maximum number of associations with published SCTP ports that are tracked per container."""

REPLY_MARK: Final = 0x6007_0000
"""Packet mark, inside a container, of the replies whose source address NAT will correct."""

OUTBOUND_MARK: Final = 0x6007_0001
"""Packet mark, inside a container, of the connections that it opens from its ingress address."""

OWN_MARK_BIT: Final = 0x4000_0000
"""A bit that both marks have. Packets with it are not routed by their ingress address."""

_SCTP_INIT: Final = "sctp vtag 0"
"""Matches the first packet of an association, which alone has no verification tag."""

_TO_PRIVATE: Final = (
    "ip daddr { 10.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16,"
    " 198.18.0.0/15 }"
)
"""Matches the destinations that are not global to SCTP (``sctp_v4_scope`` in Linux)."""

_CHAINS: Final = {
    "input": Chain("input priority -300"),
    "input-source": Chain("input priority 99", type="nat"),
    "output": Chain("output priority -300", type="route"),
    "prerouting": Chain("prerouting priority -300"),
    "outbound": Chain("output priority -150", type="route"),
    "outbound-replies": Chain("prerouting priority -99"),
    "translated": Chain("prerouting priority -98"),
    "translated-forward": Chain("forward priority -300"),
    # This follows the task's own filters, which may rely on its own marks.
    "translated-output": Chain("output priority 200", type="route"),
    "paths": Chain("postrouting priority 0"),
    "postrouting": Chain("postrouting priority 99", type="nat"),
}


def table(
    interface: str,
    addresses: Iterable[IPInterface],
    protocols: Collection[str],
    *,
    use_nat: bool = False,
    may_route: bool = False,
) -> PlannedTable:
    """Return the table of a task, given its ingress interface and addresses.

    Args:
        interface: the name of the ingress interface.
        addresses: the task's addresses on it.
        protocols: those of the task's ports in the mesh.
        use_nat: for kernels that forbid rewriting a header directly. Source NAT happens after
            routing, so :data:`REPLY_MARK` selects the route of UDP replies instead.
        may_route: whether the task can add NAT rules of its own.
    """
    has_udp = "udp" in protocols
    has_sctp = "sctp" in protocols
    sets = {}
    rules = [
        "outbound ct direction reply accept",
        "outbound meta mark != 0 accept",
        f'postrouting meta mark {OUTBOUND_MARK:#x} oifname != {{ "{interface}", "lo" }} masquerade',
    ]
    for address in sorted(addresses, key=lambda address: address.version):
        version = address.version
        client = f"ipv{version}_addr . inet_service . inet_service"
        rules += _outbound_rules(address.ip, protocols)
        if may_route:
            rules += _translated_rules(interface, address.ip)
        if has_udp:
            sets[f"clients{version}"] = _expiring(client, UDP_CLIENTS, UDP_CLIENT_MINUTES)
            rules += _udp_reply_rules(interface, address.ip, use_nat=use_nat)
        if has_sctp and use_nat:
            rules.append(_hide_sctp_clients(interface, address))
        elif has_sctp:
            sets[f"associations{version}"] = _expiring(client, SCTP_CLIENTS, SCTP_CLIENT_MINUTES)
            rules += _sctp_reply_rules(interface, address.ip)
    if may_route:
        rules.append(f"translated-forward meta mark {REPLY_MARK:#x} meta mark set 0")
    if has_sctp:
        for name in ("mesh-tags", "public-tags"):
            sets[name] = _expiring("typeof sctp vtag", SCTP_CLIENTS, SCTP_CLIENT_MINUTES)
        rules += _sctp_path_rules(interface)
    if has_udp and use_nat:
        # If the request were tracked, NAT would see a clash and change the reply's source port.
        rules.append(f'prerouting iifname "{interface}" meta l4proto udp notrack')
    chains = {name: chain for name, chain in with_rules(_CHAINS, rules).items() if chain.rules}
    return build_table("inet", REPLIES_TABLE, chains, sets=sets)


def _expiring(key: str, size: int, minutes: int) -> str:
    """Return the definition of a set that rules fill, and whose elements expire."""
    return f"{key}; size {size}; flags dynamic,timeout; timeout {minutes}m"


def _outbound_rules(address: IPAddress, protocols: Collection[str]) -> Iterator[str]:
    """Yield the rules that mark the connections which a task opens from an ingress address."""
    ip = IP[address.version]
    mark = f"meta mark set {OUTBOUND_MARK:#x}"
    # Conntrack also calls a connection of the mesh new if it has forgotten it, so that is no proof.
    first_packets = ["tcp flags & (syn | ack) == syn", "meta l4proto udp ct state new"]
    if "udp" in protocols:
        first_packets[1] += f" {ip} daddr . udp dport . udp sport != @clients{address.version}"
    if "sctp" in protocols:
        first_packets.append(_SCTP_INIT)
    for match in (*first_packets, "ct status snat"):
        yield f"outbound {ip} saddr {address} {match} {mark}"
    # A strict reverse path filter has to find the same route.
    yield f"outbound-replies ct status snat {ip} daddr {address} ct direction reply {mark}"


def _translated_rules(interface: str, address: IPAddress) -> Iterator[str]:
    """Yield the rules for the connections whose destination the task itself translates."""
    ip = IP[address.version]
    connection = f"ct status dnat ct original {ip} daddr {address}"
    mark = f"meta mark set {REPLY_MARK:#x}"
    for chain in ("translated", "translated-output"):
        yield f"{chain} {connection} ct direction reply {mark}"
    # A strict reverse path filter has to find the route of the replies.
    yield f'translated iifname "{interface}" meta mark 0 {connection} {mark}'
    # Conntrack restores the source of these replies, so their clients must not be recorded.
    yield f"input ct status dnat {ip} daddr != {address} accept"


def _udp_reply_rules(interface: str, address: IPAddress, *, use_nat: bool) -> Iterator[str]:
    """Yield the rules that give replies to UDP clients the ingress address as their source."""
    ip = IP[address.version]
    clients = f"@clients{address.version}"
    request = f"{ip} saddr . udp sport . udp dport"
    reply = f"{ip} daddr . udp dport . udp sport"
    yield f'input iifname "{interface}" update {clients} {{ {request} }}'
    is_reply = f"{reply} {clients} update {clients} {{ {reply} }}"
    if not use_nat:
        yield f"output {is_reply} {ip} saddr set {address}"
        return
    yield f"output {is_reply} {ip} saddr {address} notrack accept"
    yield f"output {reply} {clients} meta mark set {REPLY_MARK:#x}"
    yield f"postrouting meta mark {REPLY_MARK:#x} {ip} saddr != {address} snat {ip} to {address}"


def _sctp_reply_rules(interface: str, address: IPAddress) -> Iterator[str]:
    """Yield the rules that give packets to SCTP clients the ingress address as their source."""
    ip = IP[address.version]
    clients = f"@associations{address.version}"
    request = f"{ip} saddr . sctp sport . sctp dport"
    reply = f"{ip} daddr . sctp dport . sctp sport"
    yield f'input iifname "{interface}" update {clients} {{ {request} }}'
    # SCTP peers often have fixed ports, and their next association may not use the mesh.
    yield f'input {_SCTP_INIT} iifname != "{interface}" delete {clients} {{ {request} }}'
    yield f"output {_SCTP_INIT} delete {clients} {{ {reply} }}"
    refresh = f"update {clients} {{ {reply} }}"
    yield f"output {reply} {clients} {refresh} {ip} saddr set {address}"


def _hide_sctp_clients(interface: str, address: IPInterface) -> str:
    """Return the rule that makes SCTP clients appear in the ingress subnet, as Docker does.

    NAT cannot correct the replies alone, because conntrack must see both directions of SCTP.
    """
    ip = IP[address.version]
    stand_in = next(host for host in address.network.hosts() if host != address.ip)
    from_client = f'iifname "{interface}" meta l4proto sctp {ip} saddr != {address.network}'
    return f"input-source {from_client} snat {ip} to {stand_in}"


def _sctp_path_rules(interface: str) -> Iterator[str]:
    """Yield the rules that keep associations from probing paths that cannot work.

    A peer lists its addresses. Because of NAT, whoever gets a heartbeat at one of them does not
    recognise the association, and aborts it. Only the verification tag identifies such packets.
    """
    yield "paths meta l4proto != sctp accept"
    yield f'paths oifname "{interface}" ct direction reply update @mesh-tags {{ sctp vtag }} accept'
    yield f"paths {SCTP_HEARTBEAT} sctp vtag @mesh-tags ct state new drop"
    # Linux would ignore a public peer's private addresses, but for `tuning.widen_sctp_scope`.
    record = "update @public-tags { sctp vtag }"
    yield f"paths {SCTP_HEARTBEAT} {_TO_PRIVATE} sctp vtag @public-tags {record} drop"
    yield f"paths {_TO_PRIVATE} accept"
    yield f"paths {SCTP_COOKIE} {record}"
