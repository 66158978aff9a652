"""Checks whether this host's firewall blocks the daemon's ports or the routing mesh.

The check reads the rules and sends no packets, so it also works before a migration. It passes only
if a connection is certainly accepted, and reports "unknown" if the rules leave that open.
"""

from __future__ import annotations

import shlex
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network
from itertools import product
from typing import Final

from swarm.contract import VXLAN_PORT
from swarm.errors import HostError
from swarm.linux.firewall import ACCEPT, DROP, UNKNOWN, Condition, Filter, Rule
from swarm.linux.firewall_reader import read_filters
from swarm.linux.interface_names import is_guest_interface
from swarmctl.diagnose.check import Check, passed, unknown, warning
from swarmctl.diagnose.local.firewall_changes import (
    MESH,
    OWN_DEVICES,
    RUN_AND_SAVE,
    final_refusals,
    is_iptables_forward,
    judge_changes,
)
from swarmctl.diagnose.local.firewall_connections import (
    InboundConnection,
    Interface,
    admits_anyone,
    best_verdict,
    reached_rules,
    verdict,
)

_DOCKERS_BRIDGE: Final = "docker_gwbridge"
_DOCKERS_DEFAULT_MESH: Final = Interface(_DOCKERS_BRIDGE, MESH.address)
_DEFAULT_OUTBOUND_POOL: Final = f"{MESH.address}/18"
_MANAGED_TABLES: Final = ("inet firewalld", "ip docker-bridges")
"""The nftables tables owned by firewalld and Docker, which overwrite manually added rules."""


@dataclass(slots=True)
class Host:
    """The interfaces and addresses of this host."""

    uplinks: list[Interface] = field(default_factory=list)
    local: list[str] = field(default_factory=list)
    """The host's own addresses, and the subnets of its containers."""
    dockers_mesh: Interface = _DOCKERS_DEFAULT_MESH
    neighbours: list[IPv4Network] = field(default_factory=list)
    """The uplinks' subnets, unless the host has the first address, as on a bridge of Docker's."""

    def to_mesh(self, protocol: str = "tcp") -> list[InboundConnection]:
        """Return one simulated client connection to the routing mesh per uplink interface."""
        return [
            InboundConnection(uplink=uplink, mesh=MESH, protocol=protocol)
            for uplink in self.uplinks
        ]

    def admits(self, filters: Sequence[Filter], connections: Sequence[InboundConnection]) -> str:
        """Evaluate the connections for all possible clients; return the most permissive verdict."""
        return best_verdict(
            admits_anyone(filters, connection, self.local) for connection in connections
        )


def check_firewall(ports: Sequence[tuple[str, int]] = ()) -> list[Check]:
    """Check the routing mesh, and the given (protocol, port) pairs of the host. Needs root."""
    try:
        filters = read_filters()
        host = read_host()
    except HostError as error:
        return [unknown("firewall", f"the rules cannot be read: {error}")]
    checks = [*_judge_unreadable(filters), *_judge_ports(host, filters, ports)]
    unreported = []
    for table in filters:
        changes = []
        if table.hook == "forward" and table.table not in _MANAGED_TABLES:
            changes = list(judge_changes(table, host.uplinks, host.dockers_mesh))
        if changes:
            checks += changes
        elif is_iptables_forward(table):
            unreported.append(with_mesh_accepted(table))  # The agent adds these rules itself.
        else:
            unreported.append(table)
    checks += _judge_mesh(host, unreported)
    if checks:
        return list(dict.fromkeys(checks))
    subject = "the daemon's default ports or the routing mesh" if ports else "the routing mesh"
    return [passed("firewall", f"no IPv4 rule cuts off {subject}{_caveat(host, unreported)}")]


def _judge_unreadable(filters: Sequence[Filter]) -> Iterator[Check]:
    for table in filters:
        if table.program == "nft" and table.policy.target == UNKNOWN:
            yield warning(
                "firewall",
                f"the rules of {table.table} were not checked: {table.policy.text}",
                "upgrade this host's nftables, or check that table with the nft that wrote it",
            )


def read_host() -> Host:
    from swarmctl.diagnose.local import netstate  # slow to import

    addresses = netstate.dump("addresses")["addresses"]
    names = dict(socket.if_nameindex())
    host = Host(local=[_DEFAULT_OUTBOUND_POOL])
    for entry in addresses:
        name = names.get(entry["index"])
        if entry["family"] != socket.AF_INET or name is None or name == "lo":
            continue
        subnet = IPv4Network((entry["local"], entry["prefixlen"]), strict=False)
        if is_guest_interface(name):
            host.local.append(str(subnet))
        else:
            host.local.append(entry["local"])
            host.uplinks.append(Interface(name, entry["local"]))
            if subnet.num_addresses > 1 and entry["local"] != str(subnet[1]):
                host.neighbours.append(subnet)
        if name == _DOCKERS_BRIDGE:
            # Docker's mesh has the first address after the bridge's own.
            host.dockers_mesh = Interface(name, str(subnet.network_address + 2))
    if not host.uplinks:
        host.uplinks.append(Interface())  # Any rule that depends on the uplink is then unknown.
    return host


def _judge_ports(
    host: Host, filters: Sequence[Filter], ports: Sequence[tuple[str, int]]
) -> Iterator[Check]:
    closed = []
    uncertain: dict[str, list[str]] = {}
    for protocol, port in ports:
        connections = [
            InboundConnection(uplink=uplink, protocol=protocol.lower(), port=str(port))
            for uplink in host.uplinks
        ]
        result = host.admits(filters, connections)
        if result == DROP:
            closed.append(f"{protocol} {port}")
        elif result == UNKNOWN:
            reason = _why_unknown(filters, connections)
            uncertain.setdefault(reason, []).append(f"{protocol} {port}")
    if closed:
        yield warning(
            "firewall",
            f"the firewall admits nobody to {', '.join(closed)}",
            "allow the other nodes to reach TCP 2377 on managers, and TCP 7946, UDP 7946 and"
            f" UDP port {VXLAN_PORT} (or the swarm's --data-path-port) on all nodes",
        )
    for reason, names in uncertain.items():
        check = unknown("firewall", f"cannot tell whether nodes reach {', '.join(names)}: {reason}")
        yield replace(check, fix="run 'swarm doctor' again once this node is running in a swarm")


def _judge_mesh(host: Host, filters: Sequence[Filter]) -> Iterator[Check]:
    """Yield a finding if the firewall blocks, or may block, all TCP access to the routing mesh."""
    connections = host.to_mesh()
    result = host.admits(filters, connections)
    if result == UNKNOWN:
        reason = _why_unknown(filters, connections)
        check = unknown("firewall", f"cannot tell whether clients reach the routing mesh: {reason}")
        yield replace(check, fix="test it by connecting to a published port from another host")
    elif result == DROP:
        closing = [table for table in filters if host.admits([table], connections) == DROP]
        for table in closing:
            yield _judge_closing_filter(host, table)
        if not closing:
            involved = [table for table in filters if _dropping_rules(table, connections)]
            yield warning(
                "firewall",
                f"{' and '.join(map(_chain_name, involved))} together close all TCP ports"
                " of the routing mesh",
                "accept the same clients and ports in each, because a packet must pass them all",
            )


def _judge_closing_filter(host: Host, table: Filter) -> Check:
    """Report a firewall chain that blocks the routing mesh.

    The suggested remedy does not bypass any of the chain's rules.
    """
    connections = host.to_mesh()
    ports = "ports" if host.admits([table], host.to_mesh("udp")) == DROP else "TCP ports"
    text = f"{_chain_name(table)} closes all {ports} of the routing mesh"
    if _closes_both_meshes_by_name(host, table):
        return passed("firewall", f"{text} explicitly, as it does for Docker Swarm")
    is_editable = table.program == "nft" and table.table not in _MANAGED_TABLES
    if (
        is_editable
        and table.hook == "forward"
        and host.admits([with_mesh_accepted(table)], connections) == ACCEPT
    ):
        command = _accept_command(table)
        fix = f"to open them, {RUN_AND_SAVE}{command}"
        return warning("firewall", text, fix).with_commands(command)
    # Prefer a rule that drops every client to one that drops only some.
    drops = _dropping_rules(table, connections)
    culprit = max(drops, key=drops.__getitem__)
    return warning("firewall", text, f"unless that is intended, change {table.describe(culprit)}")


def _closes_both_meshes_by_name(host: Host, table: Filter) -> bool:
    """Return whether a filter blocks our routing mesh and Docker's, each with its own rules."""
    for connection in host.to_mesh():
        ours = next(connection.packets(table))
        dockers = next(replace(connection, mesh=host.dockers_mesh).packets(table))
        for request, other in ((ours, dockers), (dockers, ours)):
            drops = [rule for rule in table.walk(request) if rule.target == DROP]
            if table.verdict(request) != DROP or any(rule.may_match(other) for rule in drops):
                return False
    return True


def _dropping_rules(table: Filter, connections: Sequence[InboundConnection]) -> dict[Rule, bool]:
    """Map each rule that may drop one of the connections to whether it certainly matches."""
    drops = {}
    for connection in connections:
        for rule, packet in reached_rules(table, connection):
            if rule.target == DROP:
                drops[rule] = not rule.unknowns(packet)
    return drops


def with_mesh_accepted(table: Filter) -> Filter:
    """Return a copy of a filter with accept rules for the routing mesh before its default rule."""
    chain = table.policy.chain
    rules = list(table.chains.get(chain, ()))
    index = len(rules) - len(final_refusals(table))
    for interface in ("iifname", "oifname"):
        condition = Condition(interface, (MESH.name,))
        rules.insert(index, Rule(chain=chain, target=ACCEPT, text="", conditions=(condition,)))
    return replace(table, chains={**table.chains, chain: rules})


def _accept_command(table: Filter) -> str:
    """Return the nft command for the change that :func:`with_mesh_accepted` simulates."""
    chain = f"{table.table} {table.policy.chain}"
    refusals = final_refusals(table)
    add = f"add rule {chain}"
    if refusals:
        add = f"insert rule {chain} position {refusals[0].position}"
    matches = product(("iifname", "oifname"), OWN_DEVICES)
    script = "; ".join(f"{add} {field} {device} accept" for field, device in matches)
    return shlex.join(["nft", script])


def _why_unknown(filters: Sequence[Filter], connections: Sequence[InboundConnection]) -> str:
    """Name the first rule that cannot be evaluated even for a given client and port."""
    for connection, table in product(connections, filters):
        example = replace(connection, client="192.0.2.1", port="80")
        for packet, complete in zip(connection.packets(table), example.packets(table), strict=True):
            if table.verdict(packet) != UNKNOWN:
                continue
            for rule in table.walk(packet):
                if rule.target == UNKNOWN or rule.unknowns(complete):
                    return f"{table.describe(rule)} cannot be evaluated"
    return "the rules name too many addresses and ports"


def _caveat(host: Host, filters: Sequence[Filter]) -> str:
    """Return a message suffix that describes any restrictions on access to the routing mesh."""
    admitting = set()
    for connection in host.to_mesh():
        if host.admits(filters, [connection]) == ACCEPT:
            admitting.add(connection.uplink.name)
    others = {uplink.name for uplink in host.uplinks} - admitting
    if others:
        return (
            f" on {', '.join(sorted(admitting))},"
            f" but the mesh may be closed on {', '.join(sorted(others))}"
        )
    for connection in host.to_mesh("tcp") + host.to_mesh("udp"):
        if verdict(filters, connection) != ACCEPT:
            return ", but some clients or ports may be blocked"
    return ""


def _chain_name(table: Filter) -> str:
    program = "nftables" if table.program == "nft" else table.program
    return f"the {program} chain {table.table} {table.policy.chain}"
