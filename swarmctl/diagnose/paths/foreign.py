"""Explains the packets that a network drops for foreign addresses. Does no I/O."""

from __future__ import annotations

import ipaddress
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarm.contract import LAYER2_OPTION
from swarm.errors import InvalidArgumentError
from swarm.reports.facts import ForeignFacts, ForeignKind, ForeignUse
from swarm.settings.network_options import (
    FLOATING_OPTION,
    ROUTES_OPTION,
    contains,
    parse_options,
)
from swarmctl.diagnose.check import Check, Remedy, failed, note, warning

FAULT: Final = "foreign-address"

MAX_SHOWN: Final = 5
"""Maximum number of additions that one check describes."""

MIN_UNEXPLAINED: Final = 10
"""Number of dropped packets that is reported even if no container can be named for them."""

_NAME: Final = "addresses"


class Report(NamedTuple):
    """One node's answer about one network."""

    node: str
    facts: ForeignFacts


def judge_networks(reports: Iterable[Report]) -> Iterator[Check]:
    """Yield a warning for each network that drops packets of its containers."""
    by_network = defaultdict(list)
    for report in sorted(reports, key=lambda report: (report.facts.network, report.node)):
        by_network[report.facts.network_id].append(report)
    for group in by_network.values():
        if any(_certain(report) for report in group):
            fix, flags = _fix(group)
            yield warning(_NAME, _text(group), fix, FAULT).with_commands(*flags)
        for report in group:
            if report.facts.macs_dropped:
                yield _judge_mac_limit(report)
            elif not _certain(report):
                yield from _judge_unexplained(report)


def judge_unreachable(reports: Sequence[Report]) -> Check:
    """Return the failure of a trace whose end is one of the additions in ``reports``."""
    fix, flags = _fix(reports)
    return failed(_NAME, _text(reports), fix, FAULT).with_commands(*flags)


def describe(node: str, use: ForeignUse) -> str:
    """Say what a container has added."""
    who = f"{use.container} on {node}"
    match use.kind:
        case ForeignKind.ROUTE:
            gateway = f"{use.gateway} ({use.via})" if use.gateway else use.via
            return f"{who} routes {use.target} through {gateway}"
        case ForeignKind.SOURCE:
            return f"{who} sends from {use.target}"
        case ForeignKind.LINK if not use.target:
            return f"{who} sends its own frames through the interface {use.interface}"
    return f"{who} has added {use.target} to {use.interface}"


def _certain(report: Report) -> list[ForeignUse]:
    return [use for use in report.facts.uses if use.kind != ForeignKind.SUSPECT]


def _text(reports: Sequence[Report]) -> str:
    uses = [describe(report.node, use) for report in reports for use in _certain(report)]
    more = f"; and {len(uses) - MAX_SHOWN} more" if len(uses) > MAX_SHOWN else ""
    return (
        f"network {reports[0].facts.network} is routed, so it drops packets for foreign addresses:"
        f" {'; '.join(uses[:MAX_SHOWN])}{more}"
    )


def _judge_mac_limit(report: Report) -> Check:
    facts = report.facts
    noun = "frame" if facts.macs_dropped == 1 else "frames"
    return warning(
        _NAME,
        f"bridged network {facts.network} has dropped {facts.macs_dropped} {noun} on {report.node},"
        " because its containers use too many new MAC addresses",
        "look for a container that keeps changing its MAC or that bridges a large network, or"
        " spread the MAC addresses over more containers and networks",
        "rate-limit",
    )


def _judge_unexplained(report: Report) -> Iterator[Check]:
    facts = report.facts
    suspects = sorted(use.container for use in facts.uses)
    if not suspects and facts.dropped < MIN_UNEXPLAINED:
        return
    noun = "packet" if facts.dropped == 1 else "packets"
    text = (
        f"network {facts.network} is routed, and has dropped {facts.dropped} {noun} with a foreign"
        f" source address on {report.node}"
    )
    if suspects:
        text += f", probably from {' or '.join(suspects[:MAX_SHOWN])}"
    fix = (
        "repeat this command while the container is sending, to see its name and the address. If it"
        f" needs that address, {_bridge(facts)}"
    )
    yield note(_NAME, text, fix, FAULT)


def _bridge(facts: ForeignFacts) -> str:
    advice = f"create network {facts.network} again with --opt {LAYER2_OPTION}=true"
    if facts.router_settings:
        advice += f", and without its {' and '.join(facts.router_settings)}"
    return advice


def _fix(reports: Sequence[Report]) -> Remedy:
    facts = reports[0].facts
    flags = _routed_flags(facts, [use for report in reports for use in _certain(report)])
    if not flags:
        return Remedy(_bridge(facts))
    line = shlex.join(flags)
    return Remedy(f"{_bridge(facts)}. Or create it again as a routed network, with {line}", (line,))


def _routed_flags(facts: ForeignFacts, uses: Sequence[ForeignUse]) -> list[str]:
    """Return the flags with which a routed network carries all of ``uses``; none if it cannot."""
    try:
        options = _routed_options(facts, uses)
        parse_options(options)
    except (ValueError, InvalidArgumentError):
        return []
    flags = []
    if FLOATING_OPTION in options:  # such an address must be in a subnet that the user has chosen
        flags += [f"--subnet={subnet}" for subnet in facts.subnets]
    if any(":" in subnet for subnet in facts.subnets):
        flags.append("--ipv6")
    for key, value in sorted(options.items()):
        flags += ["--opt", f"{key}={value}"]
    return flags


def _routed_options(facts: ForeignFacts, uses: Sequence[ForeignUse]) -> dict[str, str]:
    """Extend a network's options by ``uses``. Raises ValueError if no option provides for one."""
    old = parse_options(facts.options)
    subnets = [ipaddress.ip_network(subnet) for subnet in facts.subnets]
    floating = {str(entry.address): entry.name for entry in old.floating}
    routes = {route.prefix: str(route.via) for route in old.routes}
    # Routes come first, because they also cover the sources behind their gateways.
    for use in sorted(uses, key=lambda use: use.kind != ForeignKind.ROUTE):
        if use.kind == ForeignKind.LINK:
            raise ValueError("a router knows only the container's own interface")
        target = ipaddress.ip_network(use.target)
        gateway = use.gateway.lower()
        if all(subnet.version != target.version for subnet in subnets):
            raise ValueError("the network lacks this IP version")
        if any(contains(subnet, target) for subnet in subnets):
            if use.kind != ForeignKind.ADDRESS:
                raise ValueError("a floating address must be on the container's interface")
            floating[use.target] = ""
            continue
        is_covered = any(contains(net, target) and via == gateway for net, via in routes.items())
        if not is_covered and routes.setdefault(target, gateway) != gateway:
            raise ValueError("a prefix has only one gateway")
    lists = {
        FLOATING_OPTION: [f"{ip} on {name}" if name else ip for ip, name in floating.items()],
        ROUTES_OPTION: [f"{prefix} via {via}" for prefix, via in routes.items()],
    }
    return {**facts.options, **{key: ", ".join(items) for key, items in lists.items() if items}}
