"""Finds firewall rules that match a published port by its task's address or target port.

Compatibility with 0.3 and earlier: their routing mesh forwarded a client's packets with the task's
address and target port. The host's firewall now sees the mesh's address and the published port.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from agent.endpoints import Endpoint
from swarm.contract import MESH_DEVICE
from swarm.errors import HostError
from swarm.linux.firewall import ACCEPT, DROP, RETURN, Condition, Filter, Packet, Rule
from swarm.linux.firewall_reader import read_filters
from swarm.model import PortConfig
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress


def find(tasks: Iterable[Endpoint]) -> list[Problem]:
    """Return a problem for each outdated rule and each port that it affects. This call blocks."""
    ports: dict[int, dict[PortConfig, IPAddress]] = {}
    for task in tasks:
        published = list(task.record.ingress_ports)
        for group in task.record.restricted_ports:
            published += group.ports
        for port in published:
            ports.setdefault(task.ip.version, {})[port] = task.ip
    warnings: list[Problem] = []
    try:
        for version, targets in ports.items():
            for table in read_filters(version, hooks=("forward",)):
                warnings += _warnings(table, targets)
    except HostError as error:
        return [
            Problem(
                text=f"the firewall rules cannot be read ({error})", remedy="check them by hand"
            )
        ]
    return list(dict.fromkeys(warnings))


def _warnings(table: Filter, targets: Mapping[PortConfig, IPAddress]) -> Iterator[Problem]:
    # A firewall can have thousands of bans, so it is walked only for ports that a rule names.
    named: set[Condition] = set()
    for rules in table.chains.values():
        for rule in rules:
            named.update(part for part in rule.conditions if part.field in {"daddr", "dport"})
    for port, task in targets.items():
        protocol = port.protocol.name.lower()
        mesh = MESH_ADDRESSES[task.version]
        packet = {"oifname": MESH_DEVICE, "l4proto": protocol, "state": "new", "status": "dnat"}
        former = packet | {"daddr": str(task), "dport": str(port.target_port)}
        current = packet | {"daddr": str(mesh), "dport": str(port.published_port)}
        if any(_lists_only(part, former, current) for part in named):
            yield from _describe(table, former, current)


def _describe(table: Filter, former: Packet, current: Packet) -> Iterator[Problem]:
    port = current["dport"]
    protocol = current["l4proto"]
    mesh = current["daddr"]
    for rule, effect in _outdated(table, former, current):
        fields = {part.field for part in rule.conditions if _lists_only(part, former, current)}
        changes = [f"port {port}"] if "dport" in fields else []
        changes += [f"the address {mesh}"] if "daddr" in fields else []
        yield Problem(
            text=f"{table.describe(rule)} names the target of"
            f" published port {port}/{protocol}, which firewalls do not see since"
            f" release 0.4.0, so that port may be {effect}",
            remedy=f"if the rule is meant for it, use {' and '.join(changes)}",
        )


def _outdated(table: Filter, former: Packet, current: Packet) -> Iterator[tuple[Rule, str]]:
    """Yield each outdated rule, and whether it may leave the port "open" or "closed"."""
    before = table.walk(former)
    now = table.walk(current)
    may_drop = any(rule.target == DROP for rule in now)
    for rule in before | now:
        if not any(_lists_only(part, former, current) for part in rule.conditions):
            continue
        is_lost = rule in before
        if is_lost and any(_replaces(other, rule, former, current) for other in now):
            continue
        admits = rule.target in {ACCEPT, RETURN}
        if (is_lost and not admits) or (admits and not is_lost):
            yield rule, "open"
        elif may_drop:
            yield rule, "closed"


def _lists_only(condition: Condition, former: Packet, current: Packet) -> bool:
    """Return whether a condition, ignoring negation, matches ``former`` but not ``current``."""
    listed = replace(condition, negated=False)
    return bool(listed.holds(former)) and not listed.holds(current)


def _replaces(other: Rule, rule: Rule, former: Packet, current: Packet) -> bool:
    """Return whether ``other`` covers the clients of ``rule`` by the current address or port."""
    if other.unknowns(current) - rule.unknowns(former):
        return False
    fields = {part.field for part in other.conditions if _lists_only(part, current, former)}
    return bool(fields) and (
        other.target == rule.target or ("dport" in fields and other.target == DROP)
    )
