"""Says where a test packet or its answer has ended, and why. This module does no I/O.

A cause is named only if a node has reported evidence for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from swarm.reports.facts import ListenerFacts
from swarm.reports.packets import Hook, Namespace, Packet, ReplyFacts, RoutingFault, Sighting
from swarmctl.diagnose.paths.listeners import find_refusal, is_behind

OWN_TABLES: Final = "overswarm"
"""Name prefix of the agent's nftables tables."""

UNKNOWN: Final = "the cause is unknown"

_ALLOWLISTS: Final = "overswarm-clients"
_POLICIES: Final = "overswarm-policy"

_FILTERS: Final[dict[str, str]] = {
    Hook.ARRIVED: "prerouting",
    Hook.INPUT: "input",
    Hook.FORWARD: "forward",
    Hook.SENT: "output",
    Hook.LEAVING: "postrouting",
}
"""The name of the netfilter hook that begins at each of these points."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hop:
    """A network namespace on a packet's path. ``name`` is that of its container or network."""

    node_id: str
    node: str
    namespace: Namespace
    name: str = ""

    @property
    def key(self) -> tuple[str, Namespace]:
        return self.node_id, self.namespace

    def __str__(self) -> str:
        if self.namespace.network_id:
            return f"the router of network {self.name} on {self.node}"
        return f"{self.name} on {self.node}" if self.namespace.container_id else self.node

    @property
    def within(self) -> str:
        """The place with its preposition."""
        return f"on {self}" if self.namespace.is_host else f"in {self}"


def host_hop(node_id: str, node: str) -> Hop:
    return Hop(node_id=node_id, node=node, namespace=Namespace())


def router_hop(node_id: str, node: str, network_id: str, network: str) -> Hop:
    return Hop(node_id=node_id, node=node, namespace=Namespace(network_id=network_id), name=network)


def container_hop(node_id: str, node: str, container_id: str, name: str) -> Hop:
    namespace = Namespace(container_id=container_id)
    return Hop(node_id=node_id, node=node, namespace=namespace, name=name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Journey:
    """A test packet, and the path that it should take.

    Attributes:
        packet: the packet, without a token. The first hop sends it.
        path: the hops in the packet's order, each once. A load balancer may choose among them.
        ends: those hops that may receive it.
        watched: the hops that must be watched, or else it must not be sent.
        steering: an ingress router, and the backend to which that must send it.
        hold: the hop which it must not leave.
    """

    packet: Packet
    path: tuple[Hop, ...]
    ends: tuple[Hop, ...] = ()
    watched: tuple[Hop, ...] = ()
    steering: tuple[Hop, Packet] | None = None
    hold: Hop | None = None

    @property
    def is_held_locally(self) -> bool:
        """Whether the packet stays on its sender's node, so that it needs no second attempt."""
        return self.hold is not None and self.hold.node_id == self.path[0].node_id


class Seen(NamedTuple):
    hop: Hop
    sighting: Sighting


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What has become of a test packet.

    Attributes:
        answer: what its sender reports.
        there, back: the sightings of the packet and of its answer, each in their order.
        untested: why it was not sent.
        blind_spot: why the sightings are incomplete. Empty if the whole path was watched.
    """

    journey: Journey
    answer: ReplyFacts
    there: Sequence[Seen] = ()
    back: Sequence[Seen] = ()
    untested: str = ""
    blind_spot: str = ""

    @property
    def arrival(self) -> Seen | None:
        """The sighting at which the packet has reached the end of its path, if it has."""
        if not self.there:
            return None
        hop, sighting = last = self.there[-1]
        if hop == self.journey.hold:
            return last if sighting.hook == Hook.LEFT else None
        is_passed_on = bool(hop.namespace.container_id) and sighting.hook == Hook.FORWARDED
        has_arrived = sighting.hook == Hook.DELIVERED or is_passed_on
        return last if has_arrived and hop in self.journey.ends else None


class Cause(Enum):
    """What has stopped a packet."""

    ALLOWLIST = auto()
    POLICY = auto()
    FIREWALL = auto()
    """A filter that is not the agent's."""
    ROUTING = auto()
    NO_SERVER = auto()
    WRONG_ADDRESS = auto()
    """The server listens, but not on the packet's destination."""
    FULL_QUEUE = auto()
    """The server has too many connections waiting, so its kernel ignores new ones."""
    IN_TRANSIT = auto()
    """It has left one hop, and not arrived at the next."""
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Ending:
    """The last place that a packet or its answer has reached.

    Attributes:
        hop: that place.
        text: a clause that says what happens there.
        fix: the remedy, or that the cause is unknown.
        commands: the commands in the remedy.
        may_select: the firewall that drops the packet may admit other clients.
    """

    hop: Hop
    cause: Cause
    text: str
    fix: str = UNKNOWN
    commands: tuple[str, ...] = ()
    may_select: bool = False

    @property
    def fault(self) -> str:
        return _FAULTS.get(self.cause, "no-answer")


_FAULTS: Final = {
    Cause.ALLOWLIST: "unlisted-client",
    Cause.POLICY: "policy",
    Cause.FIREWALL: "firewall",
    Cause.ROUTING: "routing",
    Cause.NO_SERVER: "not-listening",
    Cause.WRONG_ADDRESS: "not-listening",
    Cause.FULL_QUEUE: "not-accepting",
}


def find_ending(outcome: Outcome, listeners: Sequence[ListenerFacts] = ()) -> Ending:
    """Explain a packet that has not been accepted. ``listeners`` are those at its arrival."""
    path = outcome.journey.path
    if not outcome.there:
        text = f"{path[0]} cannot send the packets"
        if outcome.answer.has_no_route:
            text = f"{path[0]} has no route for the packets ({outcome.answer.error})"
            return Ending(hop=path[0], cause=Cause.ROUTING, text=text, fix=_routing_fix(path[0]))
        return Ending(hop=path[0], cause=Cause.UNKNOWN, text=text)
    arrival = outcome.arrival
    if arrival is None:
        return explain(outcome.there[-1], "packets")
    hop, request = arrival
    protocol = outcome.journey.packet.protocol
    if request.hook == Hook.DELIVERED and protocol != "icmp":
        ending = judge_listeners(hop, listeners, protocol, request.destination, request.port)
        if ending is not None:
            return ending
    if (ending := misrouted_reply(arrival, outcome.back)) is not None:
        return ending
    if not outcome.back and is_behind(listeners, protocol, request.port):
        text = f"the packets reach {hop}, whose server is behind with its connections"
        fix = "add replicas if it is overloaded, or restart the container if it hangs"
        return Ending(hop=hop, cause=Cause.FULL_QUEUE, text=text, fix=fix)
    if not outcome.back:
        return Ending(
            hop=hop, cause=Cause.UNKNOWN, text=f"the packets reach {hop}, which does not answer"
        )
    last = outcome.back[-1]
    if last.hop == path[0] and last.sighting.hook == Hook.DELIVERED:
        text = f"the packets reach {hop}, which refuses them although a server listens"
        return Ending(hop=hop, cause=Cause.UNKNOWN, text=text)
    return explain(last, "replies")


def judge_listeners(
    hop: Hop, listeners: Sequence[ListenerFacts], protocol: str, address: str, port: int
) -> Ending | None:
    """Return an ending if no socket takes the packets to an address and port."""
    refusal = find_refusal(hop.within, listeners, protocol, address, port)
    if refusal is None:
        return None
    cause = Cause.WRONG_ADDRESS if refusal.has_server else Cause.NO_SERVER
    return Ending(hop=hop, cause=cause, text=refusal.text, fix=refusal.fix)


def misrouted_reply(arrival: Seen, back: Sequence[Seen]) -> Ending | None:
    """Return an ending if a container does not answer through the interface of the request."""
    hop, request = arrival
    if not hop.namespace.container_id:
        return None
    leaving = [seen.sighting for seen in back if seen.hop == hop]
    if leaving and leaving[0].hook != Hook.LEFT:
        return None
    interface = leaving[0].leaving_on if leaving else request.reply_on
    if interface == request.arrived_on:
        return None
    text = f"the packets reach {hop} through {request.arrived_on}, but "
    text += f"its replies leave through {interface}" if interface else "it has no route for replies"
    return Ending(hop=hop, cause=Cause.ROUTING, text=text, fix=_routing_fix(hop))


def explain(last: Seen, what: str) -> Ending:
    """Explain the last sighting of ``what``, which is "packets" or "replies"."""
    hop, sighting = last
    end = f"the {what} end {hop.within}"
    if sighting.drop:
        return _explain_drop(last, f"{end}, where {sighting.drop} drops them")
    if sighting.hook in _FILTERS:
        hook = _FILTERS[sighting.hook]
        return Ending(
            hop=hop,
            cause=Cause.FIREWALL,
            text=f"{end}, where a filter outside nftables drops them in the hook {hook}",
            fix=f"the rule is unknown; look for it with 'iptables-legacy-save' {hop.within}",
            may_select=True,
        )
    if sighting.hook == Hook.ROUTING:
        return _explain_routing(last, end)
    if sighting.hook == Hook.DELIVERED:
        return Ending(hop=hop, cause=Cause.UNKNOWN, text=f"{end}, which does not pass them on")
    if sighting.hook == Hook.LEFT:
        text = f"the {what} are last seen leaving {hop} through {sighting.leaving_on}"
        return Ending(hop=hop, cause=Cause.IN_TRANSIT, text=text)
    return Ending(hop=hop, cause=Cause.UNKNOWN, text=end)


def _explain_drop(last: Seen, text: str) -> Ending:
    hop, sighting = last
    if not sighting.drop_table.startswith(OWN_TABLES):
        return Ending(
            hop=hop,
            cause=Cause.FIREWALL,
            text=text,
            fix=f"unless that is intended, accept them {hop.within} before they are dropped",
            may_select=sighting.drop_may_select,
        )
    causes = {_ALLOWLISTS: Cause.ALLOWLIST, _POLICIES: Cause.POLICY}
    return Ending(
        hop=hop,
        cause=causes.get(sighting.drop_table, Cause.UNKNOWN),
        text=text,
        fix=f"{UNKNOWN}. The table is the daemon's; see 'journalctl -u swarm' on {hop.node}",
    )


def _explain_routing(last: Seen, end: str) -> Ending:
    hop, sighting = last
    interface = sighting.arrived_on
    commands: tuple[str, ...] = ()
    if sighting.routing_fault == RoutingFault.FORWARDING_OFF:
        text = f"{end}, which does not forward packets from {interface}"
        setting = f"net/ipv4/conf/{interface}/forwarding"
        if ":" in sighting.source:
            setting = "net/ipv6/conf/all/forwarding"
        command = f"sysctl -w {setting}=1"
        fix, commands = f"run {hop.within}: {command}", (command,)
    elif sighting.routing_fault == RoutingFault.REVERSE_PATH:
        text = f"{end}, whose reverse path filter drops them on {interface}"
        fix = f"{_routing_fix(hop)}, so that the path back leads through {interface}"
    elif sighting.routing_fault == RoutingFault.NO_ROUTE:
        text = f"{end}, where a route or routing rule discards them"
        fix = _routing_fix(hop)
    else:
        return Ending(hop=hop, cause=Cause.UNKNOWN, text=f"{end}, which does not route them")
    return Ending(hop=hop, cause=Cause.ROUTING, text=text, fix=fix, commands=commands)


def _routing_fix(hop: Hop) -> str:
    return f"correct the routing {hop.within}, which 'ip rule' and 'ip route show table all' show"
