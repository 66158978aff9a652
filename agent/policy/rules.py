"""Builds a router's table ``inet overswarm-policy`` in audit or enforce mode. Does no I/O.

The forward hook runs after the load balancer's NAT, so it sees the real client and server. The map
``servers4`` maps a server's address to a class. The chain ``request`` dispatches on the class to
the chain with the server's rules, which look up the client in one set per rule. ``reply`` does the
same for the other direction. A new container therefore only adds elements, and none of them has a
verdict. Older kernels would revalidate the jump of every verdict element on each change.

An accepted connection gets the table's *generation* in its mark, and its later packets match the
first rule. Whenever a permission may have been revoked, the generation changes, and every
connection is checked again on its next packet.

The sets ``allowed4``, ``refused4`` and ``audited4`` (and those for IPv6) count connections by
client, server, protocol and port. Only the client's node records one, unless that node cannot, or
only the server's node refuses it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from agent.dataplane.names import PORT_PREFIX, ROUTER_LINK_LOCAL, TEST_PACKET_MARK, VXLAN_PREFIX
from agent.dataplane.plan.matches import IP
from agent.nft import Table
from agent.policy.matches import (
    UNRECORDED,
    digest,
    flow_set,
    hooked,
    port_matches,
    prefix_matches,
    record_rules,
)
from swarm.reports.flows import ALLOWED, AUDITED, REFUSED
from swarm.settings.policy import Mode, Rule
from swarm.util.ip import IPNetwork

TABLE: Final = "inet overswarm-policy"
OUTBOUND_TABLE: Final = "inet overswarm-outbound"

OUTCOMES: Final = (ALLOWED, REFUSED, AUDITED)

_ALLOWED = 1  # a rule allows the connection
_REVERSED = 2  # conntrack has its client and server the wrong way round
_TOLERATED = 4  # it passes only because the network is in audit mode
_FLAG_BITS: Final = 3
"""Number of low bits in a connection mark that hold flags. The rest hold the generation."""
GENERATIONS: Final = 1 << (32 - _FLAG_BITS)

_LOCAL: Final = f'"{PORT_PREFIX}*"'
_FROM_OUR_ROUTER: Final = f'iifname "{VXLAN_PREFIX}*" @ll,48,8 0x6e'
"""Matches packets from another Overswarm router by their source MAC.

Routers send with the MAC of their VXLAN device, and Docker engines with the container's.
"""
_REPLY_TO_OTHER_NODE: Final = f'oifname "{VXLAN_PREFIX}*" ct direction reply'
_OWN_REPORT: Final = f"ip6 saddr {{ ::, {ROUTER_LINK_LOCAL.ip} }} icmpv6 type mld2-listener-report"
"""Matches the router's own MLD reports.

The kernel leaves a nonzero mark on them, so they would be mistaken for multicast copies.
"""
_COPY: Final = f"ct state untracked meta mark != 0 oifname {_LOCAL}"
_SKIP_TESTS: Final = f"meta mark {TEST_PACKET_MARK:#x} return"
_NO_SYN: Final = "tcp flags & syn == 0"
_EPHEMERAL: Final = 32768
"""The start of Linux's default ephemeral port range."""


class Direction(NamedTuple):
    """The nftables fields that identify client and server in one direction of a connection."""

    name: str
    tracked: str
    client: str
    server: str
    port: str
    interface: str


REQUEST: Final = Direction("request", "original", "saddr", "daddr", "dport", "iifname")
REPLY: Final = Direction("reply", "reply", "daddr", "saddr", "sport", "oifname")
DIRECTIONS: Final = (REQUEST, REPLY)


@dataclass(frozen=True)
class Profile:
    """A server's access rules and stack name. Servers with the same profile share chains."""

    rules: tuple[Rule, ...]
    stack: str = ""

    @cached_property
    def name(self) -> str:
        return digest((*self.rules, self.stack))

    @cached_property
    def selectors(self) -> dict[str, frozenset[str]]:
        """Maps the name of each nftables client set to the identity tags that select its members.

        The names lack the IP version suffix.
        """
        return {_set_name(tags): tags for tags in map(self._tags, self.rules) if tags}

    @cached_property
    def chains(self) -> dict[str, tuple[str, ...]]:
        return {
            f"{direction.name}-{self.name}": tuple(self._rules(direction))
            for direction in DIRECTIONS
        }

    def _tags(self, rule: Rule) -> frozenset[str]:
        tags: set[str] = set()
        for client in rule.clients:
            tags.update(client.tags(self.stack))
        return frozenset(tags)

    def _rules(self, direction: Direction) -> Iterator[str]:
        for rule in self.rules:
            prefixes = [prefix for client in rule.clients for prefix in client.prefixes]
            clients = list(prefix_matches(prefixes, direction.client))
            if tags := self._tags(rule):
                clients += (
                    f"{ip} {direction.client} @{_set_name(tags)}-{v}" for v, ip in IP.items()
                )
            for ports in port_matches(rule.ports, direction.port):
                yield from (f"{ports} {client} goto allow-{direction.name}" for client in clients)


def _set_name(tags: Collection[str]) -> str:
    return f"clients-{digest(sorted(tags))}"


def class_id(number: int) -> str:
    """Format a number as a tc class ID, which identifies servers that share the same rules.

    A packet carries it in its priority field while the policy is evaluated.

    Queueing disciplines ignore it: its lowest four bits are 0, and it is not the class of a usual
    handle.
    """
    major, minor = divmod(number % (1 << 24), 1 << 12)
    return f"{0x6000 + major:x}:{minor << 4:x}"


def layout(
    mode: Mode,
    generation: int,
    classes: Mapping[Profile, str],
    prefixes: Mapping[IPNetwork, Profile],
) -> Table:
    """Return the chains and sets of a router's policy table.

    The following sets exist for each IP version. ``known`` has the addresses whose owner is known,
    and ``pending`` the addresses whose rules have not arrived yet. ``anonymous`` has the addresses
    on nodes without policy support, and ``self`` pairs each local address with itself.

    Args:
        mode: ``audit`` or ``enforce``.
        generation: the policy's generation number, which must be below :data:`GENERATIONS`.
        classes: the :func:`class_id` for the profile of each server.
        prefixes: the rules for addresses that are not those of containers.
    """
    sets: dict[str, str] = {}
    chains = _fixed_chains(mode, generation << _FLAG_BITS, prefixes)
    for version in IP:
        address = f"ipv{version}_addr"
        sets |= {f"{name}{version}": address for name in ("known", "pending", "anonymous")}
        sets[f"servers{version}"] = f"{address} : classid"
        sets[f"self{version}"] = f"{address} . {address}"
    for direction in DIRECTIONS:
        jumps = sorted(
            f"{key} : goto {direction.name}-{profile.name}" for profile, key in classes.items()
        )
        chains[direction.name] = (f"meta priority vmap {{ {', '.join(jumps)} }}",) if jumps else ()
    for profile in (*classes, *prefixes.values()):
        chains |= profile.chains
        for set_name in profile.selectors:
            for version in IP:
                sets[f"{set_name}-{version}"] = f"ipv{version}_addr"
    logs = {}
    for outcome in OUTCOMES:
        for version in IP:
            logs[f"{outcome}{version}"] = flow_set(f"ipv{version}_addr", version)
    return Table(
        name=TABLE,
        owner="policy",
        chains=hooked(chains, forward=5, output=5),
        sets=sets,
        logs=logs,
        counters=(*OUTCOMES, UNRECORDED),
    )


def _fixed_chains(
    mode: Mode, mark: int, prefixes: Mapping[IPNetwork, Profile]
) -> dict[str, tuple[str, ...]]:
    enforcing = mode is Mode.ENFORCE
    otherwise = "drop" if enforcing else "accept"
    outcome = REFUSED if enforcing else AUDITED
    passing_flags = [_ALLOWED] if enforcing else [_ALLOWED, _TOLERATED]
    cached_verdicts = []
    for flag in passing_flags:
        cached_verdicts.append(f"ct mark {mark | flag} accept")
        cached_verdicts.append(f"ct mark {mark | flag | _REVERSED} {_NO_SYN} accept")
    chains = {
        "forward": (*cached_verdicts, "goto judge"),
        "judge": (
            "ct state related accept",
            *_for_both("{ip} saddr . {ip} daddr @self{v} accept"),
            *_for_both(_FROM_OUR_ROUTER + " {ip} saddr != @known{v} accept"),
            *_for_both(_REPLY_TO_OTHER_NODE + " {ip} daddr != @known{v} accept"),
            "ct state invalid,untracked goto judge-untracked",
            f"{_NO_SYN} ct mark & {_REVERSED} != 0 goto judge-reversed",
            f"{_NO_SYN} ct status & confirmed == 0 jump judge-old",
            "ct direction reply goto judge-reply",
            "goto judge-request",
        ),
        "judge-untracked": (f"{_NO_SYN} jump requests", f"{_NO_SYN} jump replies", otherwise),
        "judge-reversed": ("ct direction reply goto judge-request", "goto judge-reply"),
        # The connection is older than its tracking entry, so this packet may be the server's.
        "judge-old": (
            "jump requests",
            f"tcp sport >= {_EPHEMERAL} tcp dport < {_EPHEMERAL} return",
            "jump replies",
            f"tcp sport < {_EPHEMERAL} tcp dport >= {_EPHEMERAL} goto judge-reply",
        ),
        # The router copies multicast and broadcast packets for each receiver, which is the copy's
        # next hop.
        "output": (f"{_COPY} goto judge-copy",),
        "judge-copy": (f"{_OWN_REPORT} accept", "jump copies", f"jump {outcome}-copy", otherwise),
        "copies": _for_both(
            "meta nfproto ipv{v} meta priority set rt {ip} nexthop map @servers{v} goto request"
        ),
    }
    for verdict in (ALLOWED, outcome):
        chains[f"{verdict}-copy"] = record_rules(verdict, "{ip} saddr . rt {ip} nexthop", "dport")
    for direction, name in ((REQUEST, "requests"), (REPLY, "replies")):
        chains[name] = _dispatch_rules(direction, prefixes)
        chains[f"allow-{direction.name}"] = _passing(direction, ALLOWED, mark, _ALLOWED)
        if enforcing:
            unmatched = _refusing(direction)
        else:
            unmatched = _passing(direction, AUDITED, mark, _TOLERATED)
        chains[f"judge-{direction.name}"] = (
            f"jump {name}",
            *_for_both("{ip} saddr @pending{v} " + otherwise),
            *_for_both("{ip} daddr @pending{v} " + otherwise),
            *unmatched,
        )
        ends = f"{{ip}} {direction.client} . {{ip}} {direction.server}"
        for verdict in (ALLOWED, outcome):
            record = f"{verdict}-{direction.name}"
            chains[record] = (_SKIP_TESTS, *record_rules(verdict, ends, direction.port))
            if verdict != REFUSED:
                chains[f"own-{record}"] = (
                    f"{direction.interface} {_LOCAL} goto {record}",
                    *_for_both(f"{{ip}} {direction.client} @anonymous{{v}} goto {record}"),
                )
    chains["allow-request"] = (f"{_COPY} jump {ALLOWED}-copy", *chains["allow-request"])
    return chains


def _dispatch_rules(direction: Direction, prefixes: Mapping[IPNetwork, Profile]) -> tuple[str, ...]:
    """Return the rules that send a packet to the chain with its server's rules."""
    server = direction.server
    rules = []
    for prefix, profile in prefixes.items():
        not_a_container = f"{IP[prefix.version]} {server} != @known{prefix.version}"
        (match,) = prefix_matches([prefix], server)
        rules.append(f"{match} {not_a_container} jump {direction.name}-{profile.name}")
    rules += _for_both(f"meta priority set {{ip}} {server} map @servers{{v}} goto {direction.name}")
    return tuple(rules)


def _passing(direction: Direction, outcome: str, mark: int, flag: int) -> tuple[str, ...]:
    """Return the rules that mark and accept a connection, and record each outcome once."""
    return (
        f"ct mark & {flag} == 0 jump own-{outcome}-{direction.name}",
        f"ct direction {direction.tracked} ct mark set {mark | flag} accept",
        f"ct mark set {mark | flag | _REVERSED} accept",
    )


def _refusing(direction: Direction) -> tuple[str, ...]:
    """Return the rules that refuse a packet.

    Packets from other nodes are dropped silently, because the sender's identity may be outdated.
    """
    return (
        f"jump {REFUSED}-{direction.name}",
        f"iifname {_LOCAL} meta l4proto tcp reject with tcp reset",
        f"iifname {_LOCAL} reject with icmpx admin-prohibited",
        "drop",
    )


def _for_both(rule: str) -> tuple[str, ...]:
    """Expand a rule template for IPv4 and IPv6."""
    return tuple(rule.format(ip=ip, v=version) for version, ip in IP.items())
