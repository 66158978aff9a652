"""Finds rules of this host that close the daemon's ports, or that suit only Docker Swarm's mesh.

Both meshes forward a client's packets with the published port, but to another interface and
address. Only the rules are read, so this works before a migration.
"""

from __future__ import annotations

import re
import shlex
import socket
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from swarm.errors import HostError
from swarm.linux.firewall import ACCEPT, DROP, RETURN, Filter, Packet, Rule
from swarm.linux.firewall_reader import read_filters
from swarm.reports.mesh import MESH_ADDRESSES
from swarmctl.diagnose.check import Check, passed, unknown, warning

MESH_ADDRESS: Final = str(MESH_ADDRESSES[4])
MESH_DEVICE: Final = "ovmesh0"
OUTBOUND_DEVICES: Final = "gw*"
"""As in ``agent.dataplane.names``."""

_DOCKERS_BRIDGE: Final = "docker_gwbridge"
_CONTAINER_DEVICES: Final = ("docker", "br-", "podman", "cni", "gw", MESH_DEVICE)
_MANAGED_TABLES: Final = ("inet firewalld", "ip docker-bridges")
_OPTIONS: Final = {"iifname": "-i", "oifname": "-o", "saddr": "-s", "daddr": "-d"}
_OWN_DEVICES: Final = f'{{ "{MESH_DEVICE}", "{OUTBOUND_DEVICES}" }}'
_RUN: Final = "run this, and add it to the saved rules: "


@dataclass(frozen=True, slots=True)
class _Flow:
    """One direction of a client's connection, in each mesh."""

    dockers: Packet
    ours: Packet
    is_reply: bool


def check_firewall(ports: Sequence[tuple[str, int]] = ()) -> list[Check]:
    """Check published ports, and these protocols and ports of the host itself. Needs root."""
    try:
        filters = read_filters()
    except HostError as error:
        return [unknown("firewall", f"the rules cannot be read: {error}")]
    routes = _routes()
    uplinks = [device for device in routes if not device.startswith(_CONTAINER_DEVICES)]
    # Docker's mesh has the first address after the bridge's own.
    address = str(routes[_DOCKERS_BRIDGE] + 2) if _DOCKERS_BRIDGE in routes else MESH_ADDRESS
    flows = [flow for uplink in uplinks for flow in _flows(uplink, address)]
    checks = list(_closed_ports(filters, uplinks, ports))
    for table in filters:
        if table.hook == "forward" and table.table not in _MANAGED_TABLES:
            checks += (_judge_nftables if table.program == "nft" else _judge_iptables)(table, flows)
    subject = "the daemon's ports or the routing mesh" if ports else "the routing mesh"
    return list(dict.fromkeys(checks)) or [passed("firewall", f"no IPv4 rule cuts off {subject}")]


def _routes() -> dict[str, IPv4Address]:
    """Return the interfaces that have IPv4 routes, each with the first address of one."""
    lines = Path("/proc/thread-self/net/route").read_text().splitlines()[1:]
    return {
        device: IPv4Address(socket.ntohl(int(target, 16)))
        for device, target, *_ in map(str.split, lines)
        if device not in {"*", "lo"}
    }


def _flows(uplink: str, dockers_address: str) -> Iterator[_Flow]:
    ends = ((_DOCKERS_BRIDGE, dockers_address), (MESH_DEVICE, MESH_ADDRESS))
    for outer, inner, field, state in (
        ("iifname", "oifname", "daddr", "new"),
        ("oifname", "iifname", "saddr", "established"),
    ):
        dockers, ours = (
            {outer: uplink, inner: device, field: address, "state": state, "status": "dnat"}
            for device, address in ends
        )
        yield _Flow(dockers, ours, is_reply=state != "new")


def _closed_ports(
    filters: Sequence[Filter], uplinks: Sequence[str], ports: Iterable[tuple[str, int]]
) -> Iterator[Check]:
    def may_be_open(protocol: str, port: int) -> bool:
        packet = {"l4proto": protocol.lower(), "dport": str(port), "state": "new", "status": ""}
        inputs = [table for table in filters if table.hook == "input"]
        return any(
            all(table.may_accept(packet | {"iifname": uplink}) for table in inputs)
            for uplink in uplinks or ("",)
        )

    if closed := [f"{kind} {port}" for kind, port in ports if not may_be_open(kind, port)]:
        yield warning(
            "firewall",
            f"the firewall admits nobody to {', '.join(closed)}",
            "open TCP 2377 on managers, and TCP 7946, UDP 7946 and UDP 4789 on all nodes,"
            " for the other nodes",
        )


def _judge_nftables(table: Filter, flows: Sequence[_Flow]) -> Iterator[Check]:
    """The agent adds nothing to such a table, and its own rules cannot overrule it."""
    if differences := list(_differences(table, flows)):
        yield from differences
        return
    requests = [flow.ours for flow in flows if not flow.is_reply]
    if requests and not any(map(table.may_accept, requests)):
        chain = f"{table.table} {table.policy.chain}"
        rules = [f"insert rule {chain} {way}ifname {_OWN_DEVICES} accept" for way in "io"]
        yield warning(
            "firewall",
            f"the nftables chain {chain} closes all ports of the routing mesh",
            f"to open them, {_RUN}{shlex.join(['nft', '; '.join(rules)])}",
        )


def _judge_iptables(table: Filter, flows: Sequence[_Flow]) -> Iterator[Check]:
    """Docker accepts its packets right after DOCKER-USER, but the agent at the end of FORWARD."""
    users = replace(table, policy=Rule(chain="DOCKER-USER", target=ACCEPT, text=""))
    yield from _differences(users, flows)
    for packet in (flow.ours for flow in flows if not flow.is_reply):
        if all(rule.target != DROP for rule in users.walk(packet)):
            yield from _bypassed_allowlist(table, packet)
    forward = table.chains.get("FORWARD", ())
    dockers = [rule.position for rule in forward if rule.target.startswith("DOCKER")]
    later = [rule for rule in forward if dockers and rule.position > dockers[-1]]
    for flow in flows:
        reached = table.walk(flow.ours)
        for rule in filter(reached.get, later):
            steps = replace(table, chains={**table.chains, "FORWARD": [rule]}).walk(flow.ours)
            certain = [step for step in steps if steps[step] and step.position]
            # The agent's rules precede one that refuses everything.
            is_selective = any(step.conditions for step in steps if step.target != ACCEPT)
            if is_selective and any(step.target == DROP for step in certain):
                match = f"{'-i' if flow.is_reply else '-o'} {MESH_DEVICE}"
                yield warning(
                    "firewall",
                    f"{_name(table, rule)} drops traffic of the routing mesh,"
                    " which bypasses it in Docker Swarm",
                    f"unless that is intended, {_RUN}"
                    f"{table.program} -I FORWARD {rule.position} {match} -j ACCEPT",
                )
                break


def _bypassed_allowlist(table: Filter, packet: Packet) -> Iterator[Check]:
    """Until release 0.3.0, a final jump to a chain that refuses everything closed the mesh."""
    reached = table.walk(packet)
    has_allowlist = any(
        part.field in {"saddr", "dport"}
        for rule in reached
        if rule.target == ACCEPT and not rule.chain.startswith("DOCKER")
        for part in rule.conditions
    )
    for rule in table.chains.get("FORWARD", ()) if has_allowlist else ():
        chain = replace(table, policy=Rule(chain=rule.target, target=ACCEPT, text=""))
        if rule not in reached and not rule.conditions and not chain.may_accept({}):
            yield warning(
                "firewall",
                f"{_name(table, rule)} does not close published ports, as it did in release 0.3.0",
                "drop unwanted clients in DOCKER-USER, or set the label overswarm.clients.PORT",
            )


def _differences(table: Filter, flows: Sequence[_Flow]) -> Iterator[Check]:
    """Yield the rules that match the packets of only one mesh, where that changes their fate."""
    for flow in flows:
        dockers, ours = table.walk(flow.dockers), table.walk(flow.ours)
        drops = [rule for rule in ours if rule.target == DROP and (ours[rule] or not flow.is_reply)]
        # Last rules first, so that one command does not change the position in the next.
        for rule in reversed(_unmatched(dockers, flow.dockers, ours, flow.ours)):
            admits = rule.target in {ACCEPT, RETURN}
            # Other rules for packets from the bridge are meant for outbound access, which stays.
            if drops if admits else not flow.is_reply:
                effect = "published ports may be cut off" if admits else "closed ports may be open"
                text = f"{_name(table, rule)} matches only Docker Swarm's routing mesh, so {effect}"
                yield warning("firewall", text, _copy_advice(table, rule, flow.ours))
        for rule in _unmatched(drops, flow.ours, dockers, flow.dockers):
            if any(part.negated and part.holds(flow.dockers) is False for part in rule.conditions):
                yield warning(
                    "firewall",
                    f"{_name(table, rule)} exempts only Docker Swarm's routing mesh",
                    f"also exempt the interface {MESH_DEVICE}, or the address {MESH_ADDRESS}",
                )


def _unmatched(
    rules: Iterable[Rule], packet: Packet, other_rules: Iterable[Rule], other: Packet
) -> list[Rule]:
    """Return the rules that miss the other packet, for which no rule does the same."""
    return [
        rule
        for rule in rules
        if not rule.may_match(other)
        and not any(
            twin.position
            and twin.target == rule.target
            and twin.unknowns(other) <= rule.unknowns(packet)
            # A later rule for all packets is no substitute for an exception.
            and (rule.target == ACCEPT or not twin.may_match(packet))
            for twin in other_rules
        )
    ]


def _copy_advice(table: Filter, rule: Rule, packet: Packet) -> str:
    """Say how to copy a rule for our packet. The copy keeps its place and its other conditions."""
    text = rule.text
    for field in (part.field for part in rule.conditions if part.holds(packet) is False):
        if table.program == "nft":
            old = rf"\b{field.removesuffix('name')}(name)? (!= )?(\{{.*?\}}|(?!vmap)\S+)"
            new = f"{field} {_OWN_DEVICES if packet[field] == MESH_DEVICE else packet[field]}"
        else:
            old, new = rf"(! )?{_OPTIONS[field]} \S+", f"{_OPTIONS[field]} {packet[field]}"
        text = re.sub(old, new, text, count=1)
    if text == rule.text:
        return f"add the same for the interface {MESH_DEVICE}, or the address {MESH_ADDRESS}"
    if table.program == "nft":
        words = [f"add rule {table.table} {rule.chain} position {rule.position} {text}"]
    else:
        words = ["-I", rule.chain, str(rule.position), *shlex.split(text)]
    return _RUN + shlex.join([table.program, *words])


def _name(table: Filter, rule: Rule) -> str:
    place = f"table {table.table}" if table.program == "nft" else table.program
    return f"the rule '{rule.text}' in chain {rule.chain} of {place}"
