"""Evaluates traces to multicast, broadcast, floating and gateway-routed addresses.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarm.reports.facts import ConnectionFacts, DeliveryFacts, PathFacts
from swarm.settings.network_options import MULTICAST_OPTION, RATE_OPTION, Scope
from swarmctl.diagnose.check import Check, failed, passed, warning
from swarmctl.diagnose.paths.names import Located

GROUPS = frozenset({"multicast", "broadcast"})


def choose(
    answers: Iterable[tuple[Located, PathFacts | None]],
) -> tuple[Located, PathFacts, DeliveryFacts] | None:
    """Select the source endpoint that would send the packets, by longest prefix match."""
    best = None
    best_rank = (False, -1)
    for source, facts in answers:
        if facts is None or facts.delivery is None:
            continue
        rank = (facts.delivery.routed, _prefix_length(facts.delivery.target))
        if rank > best_rank:
            best = (source, facts, facts.delivery)
            best_rank = rank
    return best


def _prefix_length(prefix: str) -> int:
    length = prefix.rpartition("/")[2]
    return int(length) if length.isascii() and length.isdecimal() and len(length) < 4 else 0


def judge_delivery(source: Located, facts: PathFacts, delivery: DeliveryFacts) -> Iterator[Check]:
    """Yield checks of how the source's node routes or replicates the packets."""
    wrong = [difference.text for difference in facts.differences]
    if wrong:
        yield failed(
            "router",
            f"on {source.node}, {'; '.join(wrong[:5])}",
            "another program has changed it. The agent repairs that at once; if it comes back, "
            "find out what else configures the network of this host",
            "router",
        )
    if delivery.kind in GROUPS:
        yield from _judge_group(source, delivery, is_bridged=facts.bridged)
    else:
        yield _judge_route(source, delivery)


def _judge_group(source: Located, delivery: DeliveryFacts, *, is_bridged: bool) -> Iterator[Check]:
    kind = delivery.kind
    network = source.endpoint.network
    node = source.node
    recreate = f"create network {network} with --opt {MULTICAST_OPTION}={Scope.SWARM}"
    if delivery.scope == Scope.OFF:
        text = f"network {network} carries no {kind} on {node}"
        fix = (
            f"{recreate}. If it has no such option, 'swarm doctor' on {node} shows what the "
            "kernel lacks"
        )
        yield failed(kind, text, fix, "no-multicast")
        return
    if not delivery.routed:
        interface = source.endpoint.interface
        add_route = f"{recreate}, which adds the route"
        prefix = "224.0.0.0/4" if kind == "multicast" else "255.255.255.255"
        command = f"ip route add {prefix} dev {interface}"
        if is_bridged:  # A bridged network refuses the option.
            add_route = f"run '{command}' in the container"
        yield warning(
            "route",
            f"{source.endpoint.container} has no route that sends {kind} to network {network}",
            f"configure the program to use {interface}, or {add_route}",
            "no-route",
        ).with_commands(command)
    receivers = _count(delivery.receivers, "other container")
    copies = f"{node} copies packets to {receivers} on network {network}"
    if delivery.scope == Scope.SWARM:
        yield passed(kind, f"{copies}, and to {_count(delivery.nodes, 'other node')}")
    elif delivery.nodes:
        text = f"{copies}, but not to its {_count(delivery.nodes, 'other node')}"
        yield warning(kind, text, recreate, "local-multicast")
    else:
        yield passed(kind, copies)
    if delivery.dropped:
        yield warning(
            "rate limit",
            f"{node} has dropped {_count(delivery.dropped, 'packet')} of containers that sent "
            f"more than {delivery.rate} per second",
            f"send fewer, or create network {network} with a higher --opt {RATE_OPTION}",
            "rate-limit",
        )


def _count(number: int, noun: str) -> str:
    suffix = "" if number == 1 else "s"
    return f"{number} {noun}{suffix}"


def _judge_route(source: Located, delivery: DeliveryFacts) -> Check:
    network = source.endpoint.network
    target = delivery.target
    if delivery.kind == "floating":
        address = target.partition("/")[0]
        if delivery.holder:
            return passed("floating", f"{delivery.holder} holds the floating address {address}")
        who = f"a container called {delivery.wanted}" if delivery.wanted else "a container"
        return failed(
            "floating",
            f"{source.node} knows no holder of the floating address {address}",
            f"{who} must add it to its interface on network {network}, which needs the capability "
            "NET_ADMIN",
            "no-holder",
        )
    if delivery.holder:
        return passed("gateway", f"network {network} routes {target} through {delivery.holder}")
    return failed(
        "gateway",
        f"network {network} routes {target} through {delivery.wanted}, which {source.node} does "
        "not know",
        f"start {delivery.wanted} on that network; a task counts once it is healthy",
        "no-gateway",
    )


def judge_holder(
    holder: Located, wanted: DeliveryFacts, facts: PathFacts | None
) -> Iterator[Check]:
    """Check that the node of a gateway or floating address routes to the expected container."""
    if facts is None or facts.delivery is None:
        return
    if facts.delivery.holder != wanted.holder:
        yield failed(
            wanted.kind,
            f"{holder.node} routes {wanted.target} to {facts.delivery.holder or 'nobody'} instead",
            "nodes learn this by gossip: if it persists, open TCP and UDP 7946 between them",
            "stale",
        )
    else:
        yield from (check for check in judge_delivery(holder, facts, facts.delivery) if check.fault)


def judge_destination(
    address: str, port: int, delivery: DeliveryFacts, tried: ConnectionFacts
) -> Check:
    """Evaluate the attempt to reach a floating or gateway-routed address."""
    what = f"port {port} of {address}" if port else address
    if not tried.error:
        return passed("destination", f"{what} answers")
    fix = f"check that a process in {delivery.holder} listens on it"
    if delivery.kind == "gateway":
        fix = (
            f"the gateway {delivery.holder} needs net.ipv4.ip_forward=1 (or its IPv6 counterpart) "
            f"and a route to {address}, which needs a route back or masquerading"
        )
    return failed("destination", f"{what} does not answer ({tried.error})", fix, "no-answer")
