"""Reports outside addresses that an overlay's subnet hides from its containers.

This module does no I/O.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_network
from typing import Final, NamedTuple

from swarm.model import Network, Service
from swarm.settings.network_options import FLOATING_OPTION, is_bridged
from swarm.settings.policy import STACK_LABEL
from swarm.settings.routes import PRIVATE_RANGES, HostRoute, decode_routes, routes_of
from swarm.specs import settings_of
from swarm.util.ip import IPNetwork
from swarmctl.diagnose.check import Check, Remedy, note, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts, networks_of
from swarmctl.text import listed

FAULT: Final = "hidden-address"

MAX_NETWORKS: Final = 10
"""Maximum number of networks that get a warning of their own. One more names the others."""

_ADDRESS: Final = re.compile(
    r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w.]|/\d)"
    r"|(?<![\w:])[\da-f]{1,4}(?::[\da-f]{0,4}){2,7}(?![\w:]|/\d)",
    re.ASCII | re.IGNORECASE,
)
"""An IP address without a prefix length."""


class _Target(NamedTuple):
    """Addresses that a host routes elsewhere. ``kind`` is a template for the target and nodes."""

    kind: str
    route: HostRoute


def judge_hidden_addresses(facts: ClusterFacts, service: str = "") -> Iterator[Check]:
    """Yield the findings about all networks, or about those of the service with this name."""
    targets = _outside_targets(facts)
    users = defaultdict(list)
    for name, candidate in facts.services_by_name.items():
        if service in {"", name}:
            for network_id in networks_of(candidate):
                users[network_id].append(candidate)
    warnings: dict[str, Check] = {}
    notes: dict[str, Check] = {}
    for network in sorted(facts.networks, key=lambda network: network.spec.annotations.name):
        if users[network.id] or not service:
            for check in _judge_network(facts, network, users[network.id], targets):
                (notes if check.is_note else warnings)[network.spec.annotations.name] = check
    yield from _limited(warnings, MAX_NETWORKS)
    yield from _limited(notes, 1)


def remedy_for_hidden(facts: ClusterFacts, network_name: str, address: str) -> Remedy | None:
    """Return the remedy if an unused address of a network is probably an outside host's."""
    network = next((it for it in facts.networks if it.spec.annotations.name == network_name), None)
    host = next(_parsed([address]), None)
    if network is None or host is None:
        return None
    services = [it for it in facts.services.values() if network.id in networks_of(it)]
    subnets = _subnets_of(network)
    is_hidden = (
        not any(map(host.overlaps, PRIVATE_RANGES))
        or host in dict(_named_addresses(facts, network, subnets, services))
        or any(
            target.route.overlaps(host) and any(map(target.route.rules_out, subnets))
            for target in _outside_targets(facts)
        )
    )
    return _remedy(network, services) if is_hidden else None


def _subnets_of(network: Network) -> list[IPNetwork]:
    configs = network.ipam.configs if network.ipam else ()
    return list(_parsed(config.subnet for config in configs))


def _limited(checks: dict[str, Check], limit: int) -> list[Check]:
    """Return the first checks. The last of them names the networks of the others."""
    shown = list(checks.values())[:limit]
    if others := list(checks)[limit:]:
        text = f"{shown[-1].text}; other networks that overlap: {listed(others)}"
        shown[-1] = replace(shown[-1], text=text)
    return shown


def _judge_network(
    facts: ClusterFacts,
    network: Network,
    services: Sequence[Service],
    targets: dict[_Target, set[str]],
) -> Iterator[Check]:
    subnets = _subnets_of(network)
    hidden = [target for target in targets if any(map(target.route.overlaps, subnets))]
    named = _named_addresses(facts, network, subnets, services)
    if not (hidden or named):
        return
    causes = [
        *(f"{_shown(address)} in the settings of {listed(names)}" for address, names in named),
        *(it.kind.format(_shown(it.route.target), listed(targets[it])) for it in hidden),
    ]
    affected = [
        subnet
        for subnet in subnets
        if any(it.route.overlaps(subnet) for it in hidden)
        or any(address.overlaps(subnet) for address, _ in named)
    ]
    name = network.spec.annotations.name
    clients = listed(service.spec.annotations.name for service in services) or "its containers"
    text = (
        f"network {name} overlaps {listed(causes)}, so {clients} cannot reach outside addresses in"
        f" {listed(map(str, affected))}"
    )
    is_likely = named or any(it.route.rules_out(subnet) for it in hidden for subnet in subnets)
    report = warning if is_likely and services else note
    fix, commands = _remedy(network, services)
    check = report("subnets", text, fix, FAULT).with_commands(*commands)
    yield replace(check, title=f"network {name} hides addresses")


def _remedy(network: Network, services: Sequence[Service]) -> Remedy:
    name = network.spec.annotations.name
    commands: tuple[str, ...] = ()
    if network.spec.ingress:
        cure = (
            "replace the ingress network by one with another --subnet; see docs/networking/ports.md"
        )
    elif any(STACK_LABEL in service.spec.annotations.labels for service in services):
        cure = (
            f"replace {name} in the stack file by a network with a new name and a subnet that"
            " your site does not use, and deploy again"
        )
    elif services:
        example = services[0].spec.annotations.name
        move = f"swarm service update --network-rm {name} --network-add NEW {example}"
        commands = (move,)
        cure = (
            "create a network NEW with a --subnet that your site does not use, and move each"
            f" service there: {move}"
        )
    else:
        cure = "create the network again with another --subnet"
    return Remedy(f"if containers need those addresses, {cure}", commands)


def _outside_targets(facts: ClusterFacts) -> dict[_Target, set[str]]:
    """Return what the hosts route elsewhere, each with the names of those nodes."""
    # Another check reports the engines' own networks.
    local = {it.local_subnet for answer in facts.answers.values() for it in answer.overlaps}
    targets: dict[_Target, set[str]] = defaultdict(set)

    def add(kind: str, addresses: Iterable[str], node: str) -> None:
        for address in _parsed(addresses):
            targets[_Target(kind, HostRoute(address))].add(node)

    labels = {name: routes_of(node) for name, node in facts.nodes.items()}
    for name, node in facts.nodes.items():
        add("the address {} of {}", [node.status.addr], name)
    for name, answer in facts.answers.items():
        add("the address {} of {}", [answer.advertise_addr, answer.data_path_addr], name)
        add("the gateway {} of {}", answer.gateways, name)
        add("the name server {} of {}", answer.name_servers, name)
        if answer.routes:  # The label is only a summary, and can be out of date.
            labels.pop(name, None)
    routes = [(name, text) for name, answer in facts.answers.items() for text in answer.routes]
    for name, text in (*routes, *labels.items()):
        for route in decode_routes(text):
            if str(route.target) not in local:
                targets[_Target("the route to {} on {}", route)].add(name)
    return targets


def _named_addresses(
    facts: ClusterFacts,
    network: Network,
    subnets: Collection[IPNetwork],
    services: Iterable[Service],
) -> list[tuple[IPNetwork, list[str]]]:
    """Return the addresses of a network that services' settings name, but that nothing there has.

    Such a server is probably behind a host's default route.
    """
    named = defaultdict(list)
    for service in services:
        for address in _addresses_in(settings_of(service.spec.task)):
            if any(_is_host_in(address, subnet) for subnet in subnets):
                named[address].append(service.spec.annotations.name)
    options = network.driver_state.options if network.driver_state else {}
    if not named or is_bridged(options) or FLOATING_OPTION in options:
        return []  # On such networks, containers can add addresses of their own.
    used = set(_parsed(address.partition("/")[0] for address in _used_addresses(facts, network)))
    return [(address, names) for address, names in named.items() if address not in used]


def _used_addresses(facts: ClusterFacts, network: Network) -> Iterator[str]:
    """Yield the addresses of a network that are in use or reserved, and perhaps some others."""
    for config in network.ipam.configs if network.ipam else ():
        yield from (config.gateway, *config.reserved.values())
    for task in facts.tasks:
        for attachment in task.networks:
            if attachment.network.id == network.id:
                yield from attachment.addresses
    for service in facts.services.values():
        yield from (vip.addr for vip in (service.endpoint.virtual_ips if service.endpoint else ()))
        for key, value in service.spec.annotations.labels.items():
            if key.startswith("overswarm."):
                yield from _ADDRESS.findall(value)


def _is_host_in(address: IPNetwork, subnet: IPNetwork) -> bool:
    ends = subnet.network_address, subnet.broadcast_address
    return address.network_address in subnet and address.network_address not in ends


def _addresses_in(settings: str) -> frozenset[IPNetwork]:
    return frozenset(_parsed(_ADDRESS.findall(settings)))


def _parsed(texts: Iterable[str]) -> Iterator[IPNetwork]:
    """Yield the valid subnets, and each valid address as a subnet of its own."""
    for text in texts:
        with contextlib.suppress(ValueError):
            yield ip_network(text, strict=False)


def _shown(subnet: IPNetwork) -> str:
    return str(subnet.network_address if subnet.num_addresses == 1 else subnet)
