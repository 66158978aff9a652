"""Connection timeouts, and the nftables table that helps conntrack to honour them.

A connection is remembered in several places along its path. If one of them forgets it before the
others, packets are lost silently. ``docs/internals/dataplane.md`` lists all of these timers.
"""

from __future__ import annotations

import itertools
from typing import Final

from agent.dataplane.names import TIMEOUTS_TABLE
from agent.dataplane.plan.matches import IP
from agent.nft.table import Chain, Table, with_rules
from swarm.contract import MESH_DEVICE

NAME: Final = f"inet {TIMEOUTS_TABLE}"

HALF_CLOSE_TIMEOUT: Final = 3600
"""Conntrack timeout for half-closed TCP connections, in seconds.

The kernel's default of 60 would drop slow responses.
"""

FIRST_FIN_TIMEOUT: Final = 300
"""Conntrack timeout in seconds while a connection's first FIN is unacknowledged.

It equals the timeout for unacknowledged data. It also identifies the first FIN in rules, because
every later one leaves the entry with at most 120 seconds.
"""

UDP_CLIENT_MINUTES: Final = 2
"""Idle time for which a task's datagrams to a former client return through the routing mesh."""

UDP_TIMEOUT: Final = UDP_CLIENT_MINUTES * 60 + 5
"""Idle time in seconds after which conntrack and the IPv6 relay forget a UDP client.

They must outlast the task's record of the client, although the fast path hides up to one second of
traffic from conntrack.
"""

SCTP_CLIENT_MINUTES: Final = 5
"""Idle time for which a task's SCTP packets to a client return through the routing mesh.

Heartbeats count as traffic. Conntrack forgets an association after 210 seconds without any.
"""

TCP_SYSCTLS: Final = (
    ("net/netfilter/nf_conntrack_tcp_timeout_close_wait", HALF_CLOSE_TIMEOUT),
    ("net/netfilter/nf_conntrack_tcp_timeout_fin_wait", FIRST_FIN_TIMEOUT),
)
UDP_SYSCTLS: Final = (
    ("net/netfilter/nf_conntrack_udp_timeout", UDP_TIMEOUT),
    ("net/netfilter/nf_conntrack_udp_timeout_stream", UDP_TIMEOUT),
)

_IS_CLOSING: Final = "tcp flags & (fin | rst) != 0"
_IS_FIRST_FIN: Final = f"ct expiration > {FIRST_FIN_TIMEOUT - 10}s"


def router_table() -> Table:
    """Return the table that records a router's half-closed connections."""
    forward = Chain("forward priority 20", (f"{_IS_CLOSING} goto closing",))
    return _table({"forward": forward}, {})


def host_table(*, udp_policy: bool) -> Table:
    """Return the table that records the half-closed connections which the host translates.

    With ``udp_policy``, it also sets the timeout of UDP clients of the routing mesh. A sysctl would
    affect all other traffic too, such as masqueraded DNS queries, each of which occupies a port.
    """
    closing = f"{_IS_CLOSING} ct status & (snat | dnat) != 0 goto closing"
    hooks = {
        "input": Chain("input priority 120", (closing,)),
        "postrouting": Chain("postrouting priority 120", (closing,)),
    }
    policies = {}
    if udp_policy:
        seconds = f"unreplied: {UDP_TIMEOUT}, replied: {UDP_TIMEOUT}"
        policies["mesh-udp"] = f"protocol udp; policy = {{ {seconds} }}"
        set_policy = f'meta l4proto udp oifname "{MESH_DEVICE}" ct timeout set "mesh-udp"'
        # NAT chains see only a connection's first packet, and only until one has translated it.
        hooks["new-clients"] = Chain("postrouting priority -198", (set_policy,), "nat")
    return _table(hooks, policies)


def _table(hooks: dict[str, Chain], policies: dict[str, str]) -> Table:
    """Return a table whose sets hold the reply tuples of connections that one side has closed.

    The first FIN adds a connection to the set of its direction. A FIN in the opposite direction
    removes it, and so does any reset. Reply tuples are used because they have no conntrack zone.
    """
    sets = {}
    rules = []
    for version, ip in IP.items():
        end = f"ipv{version}_addr . inet_service"
        key = f"ct reply {ip} saddr . ct reply proto-src . ct reply {ip} daddr . ct reply proto-dst"
        element = {}
        for direction in ("original", "reply"):
            name = f"{direction}{version}"
            # Without a size, a set starts small and grows to 65,535 elements.
            sets[name] = f"{end} . {end}; flags dynamic,timeout; timeout {FIRST_FIN_TIMEOUT}s"
            element[direction] = f"@{name} {{ {key} }}"
        match = f"closing meta nfproto ipv{version} meta l4proto tcp"
        forget_both = f"delete {element['original']} delete {element['reply']}"
        rules.append(f"{match} tcp flags & rst != 0 {forget_both} accept")
        for direction, opposite in itertools.permutations(element):
            record = f"{_IS_FIRST_FIN} update {element[direction]} accept"
            rules.append(f"{match} ct direction {direction} delete {element[opposite]} {record}")
    chains = {**with_rules({"closing": Chain()}, rules), **hooks}
    return Table(name=NAME, chains=chains, logs=sets, timeout_policies=policies)
