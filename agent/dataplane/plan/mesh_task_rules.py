"""Builds the nftables table inside a task with ports in the routing mesh. Does no I/O.

A routing rule sends everything from the task's ingress address back into the mesh
(:mod:`agent.dataplane.drivers.container`). The table handles the two cases in which the source
address does not tell the right way:

- A UDP server that is bound to all addresses replies from the address of the default route. The
  table records the clients seen on the ingress interface, and corrects the replies to them.
- A server opens a connection from the address at which it was reached, as in active FTP or TFTP.
  The mesh has no way out for it. The table gives it the route and address of an unbound socket, so
  outbound rules apply to it, too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from agent.dataplane.names import REPLIES_TABLE
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import IP
from agent.dataplane.plan.objects import PlannedTable
from agent.dataplane.plan.timeouts import UDP_CLIENT_MINUTES
from agent.nft.table import Chain, with_rules
from swarm.util.ip import IPAddress

UDP_CLIENTS: Final = 1 << 20
"""Maximum number of clients of published UDP ports that are tracked per container."""

REPLY_MARK: Final = 0x6007_0000
"""Packet mark, inside a container, of the UDP replies whose source address NAT will correct."""

OUTBOUND_MARK: Final = 0x6007_0001
"""Packet mark, inside a container, of the connections that it opens from its ingress address."""

_CHAINS: Final = {
    "input": Chain("input priority -300"),
    "output": Chain("output priority -300", type="route"),
    "prerouting": Chain("prerouting priority -300"),
    "outbound": Chain("output priority -150", type="route"),
    "outbound-replies": Chain("prerouting priority -99"),
    "postrouting": Chain("postrouting priority 99", type="nat"),
}


def table(
    interface: str, addresses: Iterable[IPAddress], *, has_udp: bool, use_nat: bool = False
) -> PlannedTable:
    """Return the table of a task, given its ingress interface and addresses.

    Args:
        interface: the name of the ingress interface.
        addresses: the task's addresses on it.
        has_udp: whether the task has a UDP port in the mesh.
        use_nat: for kernels that forbid rewriting a header directly. Source NAT happens after
            routing, so :data:`REPLY_MARK` selects the route of UDP replies instead.
    """
    sets = {}
    rules = [
        "outbound ct direction reply accept",
        "outbound meta mark != 0 accept",
        f'postrouting meta mark {OUTBOUND_MARK:#x} oifname != {{ "{interface}", "lo" }} masquerade',
    ]
    for address in sorted(addresses, key=lambda address: address.version):
        rules += _outbound_rules(address, has_udp=has_udp)
        if has_udp:
            sets[f"clients{address.version}"] = (
                f"ipv{address.version}_addr . inet_service . inet_service; size {UDP_CLIENTS}; "
                f"flags dynamic,timeout; timeout {UDP_CLIENT_MINUTES}m"
            )
            rules += _udp_reply_rules(interface, address, use_nat=use_nat)
    if has_udp and use_nat:
        # If the request were tracked, NAT would see a clash and change the reply's source port.
        rules.append(f'prerouting iifname "{interface}" meta l4proto udp notrack')
    chains = {name: chain for name, chain in with_rules(_CHAINS, rules).items() if chain.rules}
    return build_table("inet", REPLIES_TABLE, chains, sets=sets)


def _outbound_rules(address: IPAddress, *, has_udp: bool) -> Iterator[str]:
    """Yield the rules that mark the connections which a task opens from an ingress address."""
    ip = IP[address.version]
    mark = f"meta mark set {OUTBOUND_MARK:#x}"
    # Conntrack also calls a connection of the mesh new if it has forgotten it, so that is no proof.
    first_packets = ["tcp flags & (syn | ack) == syn", "meta l4proto udp ct state new"]
    if has_udp:
        first_packets[1] += f" {ip} daddr . udp dport . udp sport != @clients{address.version}"
    for match in (*first_packets, "ct status snat"):
        yield f"outbound {ip} saddr {address} {match} {mark}"
    # A strict reverse path filter has to find the same route.
    yield f"outbound-replies ct status snat {ip} daddr {address} ct direction reply {mark}"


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
