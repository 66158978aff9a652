"""Finds firewall rules that treat Overswarm's routing mesh differently from Docker Swarm's.

Both meshes forward a client's packets with the published port, but to a different interface and
address. This module does no I/O.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from swarm.contract import MESH_DEVICE
from swarm.linux.firewall import ACCEPT, DROP, RETURN, UNKNOWN, Filter, Packet, Rule, acts_as_policy
from swarm.linux.iptables import ISOLATION_STAGE_2
from swarm.reports.mesh import MESH_ADDRESSES
from swarmctl.diagnose.check import Check, Remedy, warning
from swarmctl.diagnose.local.firewall_connections import InboundConnection, Interface

MESH_ADDRESS: Final = str(MESH_ADDRESSES[4])
MESH: Final = Interface(MESH_DEVICE, MESH_ADDRESS)
OUTBOUND_DEVICES: Final = "gw*"
"""The name pattern of containers' outbound interfaces. It must match ``agent.dataplane.names``."""
OWN_DEVICES: Final = (f'"{MESH_DEVICE}"', f'"{OUTBOUND_DEVICES}"')
"""Our interfaces in nft's syntax. Each needs a rule: nftables 1.0.2 has no wildcards in sets."""
RUN_AND_SAVE: Final = "run this, and add it to the saved rules: "

_OPTIONS: Final = {"iifname": "-i", "oifname": "-o", "saddr": "-s", "daddr": "-d"}


@dataclass(frozen=True, slots=True)
class _Flow:
    """A request or reply packet as it would appear in Docker's routing mesh and in ours."""

    dockers: Packet
    ours: Packet
    is_reply: bool


def judge_changes(
    table: Filter, uplinks: Iterable[Interface], dockers_mesh: Interface
) -> Iterator[Check]:
    """Yield a warning for each rule of a forward filter whose effect depends on the mesh."""
    flows = []
    for uplink in uplinks:
        ours = InboundConnection(uplink=uplink, mesh=MESH, protocol="")
        request, reply, _ = ours.packets(table)
        dockers_request, dockers_reply, _ = replace(ours, mesh=dockers_mesh).packets(table)
        flows.append(_Flow(dockers_request, request, is_reply=False))
        flows.append(_Flow(dockers_reply, reply, is_reply=True))
    for flow in flows:
        if table.program == "nft" or not is_iptables_forward(table):
            yield from _differences(table, flow)
            continue
        yield from _differences(table.starting_at("DOCKER-USER"), flow)
        yield from _drop_after_dockers_chains(table, flow)


def is_iptables_forward(table: Filter) -> bool:
    """Return whether a filter is the chain to which Docker and the agent add their own rules."""
    is_readable = table.policy.target != UNKNOWN
    return is_readable and table.table == "ip filter" and table.policy.chain == "FORWARD"


def _drop_after_dockers_chains(table: Filter, flow: _Flow) -> Iterator[Check]:
    """Report the first rule in FORWARD that drops a flow after Docker would have accepted it.

    Docker accepts its packets right after DOCKER-USER. The agent does so at the end of FORWARD.
    """
    forward = table.chains.get("FORWARD", ())
    jumps = [rule for rule in forward if rule.target.startswith("DOCKER")]
    # The jump to the second stage is the agent's.
    dockers = [rule.position for rule in jumps if rule.target != ISOLATION_STAGE_2]
    if not dockers:
        return
    reached = table.walk(flow.ours)
    refusals = final_refusals(table)  # The agent inserts its rules before these.
    for rule in forward:
        if rule.position <= max(dockers) or not reached.get(rule) or rule in refusals:
            continue
        alone = replace(table.starting_at("FORWARD"), chains={**table.chains, "FORWARD": [rule]})
        steps = alone.walk(flow.ours)
        if any(step.target == DROP and is_certain for step, is_certain in steps.items()):
            option = "-i" if flow.is_reply else "-o"
            command = f"{table.program} -I FORWARD {rule.position} {option} {MESH_DEVICE} -j ACCEPT"
            yield warning(
                "firewall",
                f"{table.describe(rule)} drops traffic of the routing mesh,"
                " which bypasses it in Docker Swarm",
                f"unless that is intended, {RUN_AND_SAVE}{command}",
            ).with_commands(command)
            return


def final_refusals(table: Filter) -> list[Rule]:
    """Return the rules at the end of a base chain that act as its policy."""
    refusals: list[Rule] = []
    for rule in reversed(table.chains.get(table.policy.chain, ())):
        if not acts_as_policy(rule, lambda chain: table.chains.get(chain, ())):
            break
        refusals.insert(0, rule)
    return refusals


def _differences(table: Filter, flow: _Flow) -> Iterator[Check]:
    """Report the rules that match the packets of only one mesh, if that may change the verdict."""
    dockers = table.walk(flow.dockers)
    ours = table.walk(flow.ours)
    drops = [rule for rule in ours if rule.target == DROP]
    if flow.is_reply:
        drops = [rule for rule in drops if ours[rule]]
    # Report the last rule first, so that one command does not shift the position in the next.
    for rule in reversed(_unmatched(dockers, flow.dockers, ours, flow.ours)):
        closes = _may_drop(table, rule, flow.dockers)
        if not closes:
            if not drops:
                continue
            effect = "published ports may be cut off"
        elif flow.is_reply:
            continue  # The rule restricts outbound access, which still uses Docker's bridge.
        else:
            effect = "closed ports may be open"
        text = f"{table.describe(rule)} matches only Docker Swarm's routing mesh, so {effect}"
        fix, commands = _copy_advice(table, rule, flow.ours)
        check = warning("firewall", text, fix).with_commands(*commands)
        yield replace(check, opens_ports=closes)
    for rule in _unmatched(drops, flow.ours, dockers, flow.dockers):
        if _excludes(rule, flow.dockers):
            yield warning(
                "firewall",
                f"{table.describe(rule)} exempts only Docker Swarm's routing mesh",
                f"also exempt the interface {MESH_DEVICE}, or the address {MESH_ADDRESS}",
            )
    if not flow.is_reply:
        yield from _bypassed_drops(table, flow)


def _bypassed_drops(table: Filter, flow: _Flow) -> Iterator[Check]:
    """Report a rule that admits everything but Docker's mesh, and so lets ours skip a drop."""
    ours = table.walk(flow.ours)
    admitting = [rule for rule in ours if rule.target in {ACCEPT, RETURN}]
    bypass = next((rule for rule in admitting if _excludes(rule, flow.dockers)), None)
    if bypass is None:
        return
    for rule in table.walk(flow.dockers):
        if rule.target != DROP or rule in ours or not rule.may_match(flow.ours):
            continue
        if not any(_is_substitute(other, flow.ours, rule, flow.dockers) for other in ours):
            check = warning(
                "firewall",
                f"{table.describe(bypass)} lets the routing mesh bypass {table.describe(rule)},"
                " so closed ports may be open",
                f"before the first of them, repeat the restriction for the interface {MESH_DEVICE}",
            )
            yield replace(check, opens_ports=True)
            return


def _may_drop(table: Filter, rule: Rule, packet: Packet) -> bool:
    """Return whether a rule, or the chain that it leads to, may drop a packet."""
    if rule.target in table.chains and not rule.is_goto:
        return table.starting_at(rule.target).verdict(packet) != ACCEPT
    return rule.target not in {ACCEPT, RETURN}


def _excludes(rule: Rule, packet: Packet) -> bool:
    """Return whether a negated condition keeps a rule from matching a packet."""
    return any(item.negated and item.holds(packet) is False for item in rule.conditions)


def _unmatched(
    rules: Iterable[Rule], packet: Packet, other_rules: Collection[Rule], other: Packet
) -> list[Rule]:
    """Return the rules that affect one routing mesh but have no equivalent for the other.

    ``packet`` belongs to the first mesh, and ``other`` to the second.
    """
    unmatched = []
    for rule in rules:
        if rule.may_match(other):
            continue
        if not any(_is_substitute(candidate, other, rule, packet) for candidate in other_rules):
            unmatched.append(rule)
    return unmatched


def _is_substitute(candidate: Rule, other: Packet, rule: Rule, packet: Packet) -> bool:
    """Return whether ``candidate`` has the same effect on ``other`` as ``rule`` on ``packet``."""
    is_policy = not candidate.position
    if is_policy or candidate.target != rule.target:
        return False
    if not candidate.unknowns(other).issubset(rule.unknowns(packet)):
        return False
    # A catch-all rule later in the chain does not replace a specific exception.
    return rule.target == ACCEPT or not candidate.may_match(packet)


def _copy_advice(table: Filter, rule: Rule, packet: Packet) -> Remedy:
    """Return a remedy that copies a rule for our mesh, keeping its place and other conditions."""
    copies = [_copy(table, rule, packet, device) for device in OWN_DEVICES]
    if not all(copies):
        return Remedy(
            f"add the same for the interface {MESH_DEVICE}, or the address {MESH_ADDRESS}"
        )
    if table.program == "nft":
        add = f"add rule {table.table} {rule.chain} position {rule.position}"
        words = ["; ".join(f"{add} {text}" for text in dict.fromkeys(copies))]
    else:
        _, name = table.table.split()
        words = [] if name == "filter" else ["-t", name]
        words += ["-I", rule.chain, str(rule.position), *shlex.split(copies[0])]
    command = shlex.join([table.program, *words])
    return Remedy(RUN_AND_SAVE + command, (command,))


def _copy(table: Filter, rule: Rule, packet: Packet, nft_device: str) -> str:
    """Return the text of a rule, changed to match ``packet``, or "" if that is not possible."""
    text = rule.text
    for condition in rule.conditions:
        if condition.holds(packet) is not False:
            continue
        field = condition.field
        if table.program == "nft":
            old = rf"\b{field.removesuffix('name')}(name)? (!= )?(\{{.*?\}}|(?!vmap)\S+)"
            replacement = nft_device if packet[field] == MESH_DEVICE else packet[field]
            new = f"{field} {replacement}"
        else:
            old = rf"(! )?{_OPTIONS[field]} \S+"
            new = f"{_OPTIONS[field]} {packet[field]}"
        text, count = re.subn(old, new, text, count=1)
        if not count:
            return ""
    return text
