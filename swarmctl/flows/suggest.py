"""Derives the rules that allow exactly the observed flows."""

from __future__ import annotations

import contextlib
import ipaddress
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from swarm.errors import InvalidArgumentError
from swarm.flows import CONTAINER, OUTSIDE, REFUSED, SERVICE, FlowKey
from swarm.ip import IPNetwork
from swarm.model import Network, Service
from swarm.policy import (
    ALLOW,
    MAX_ITEMS,
    OUTBOUND,
    PORT_PROTOCOLS,
    STACK_LABEL,
    Client,
    Kind,
    OutboundRule,
    Ports,
    Rule,
    format_rules,
    parse_allow,
    parse_outbound,
    parse_target,
)
from swarmctl.flows.collect import Observed, port_text
from swarmctl.text import printable

_Peer = TypeVar("_Peer", Client, IPNetwork)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceLabels:
    """The labels for a service; ``replaces`` has the present values of those that change."""

    service: str
    stack: str
    labels: Mapping[str, str]
    replaces: Mapping[str, str]


@dataclass(slots=True, kw_only=True)
class Suggestion:
    """Rules for a network.

    Attributes:
        network: its name.
        services: the labels of its services.
        targets: rules for servers that are not services, by container name or address.
        refused: flows that were left out because they were refused.
        gaps: why the rules may not allow all traffic.
    """

    network: str
    services: list[ServiceLabels] = field(default_factory=list)
    targets: dict[str, str] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)


def suggest(
    network: Network,
    services: Sequence[Service],
    observed: Observed,
    *,
    include_refused: bool = False,
) -> Suggestion:
    """Return the rules for the servers on a network.

    A service has the same rules on all its networks, so its flows on the others count, too. Outbound rules are
    suggested only for services that have some, because the others' outbound connections are not recorded.
    """
    networks = observed.networks or (network,)
    members = [each for each in services if network.id in _network_ids(each, networks)]
    related = {network.id}.union(*(_network_ids(each, networks) for each in members))
    if any(OUTBOUND in each.spec.annotations.labels for each in members):
        related.add("")
    observed = observed.only(related)
    writer = _Writer(Suggestion(network=network.spec.annotations.name), services, observed)
    names = {each.spec.annotations.name for each in members}
    incoming: dict[tuple[str, str], list[FlowKey]] = defaultdict(list)
    outgoing: dict[str, list[FlowKey]] = defaultdict(list)
    passed = {_without_verdict(each.key) for each in observed.flows if each.key.verdict != REFUSED}
    for key in (flow.key for flow in observed.flows):
        if key.server_kind == OUTSIDE:
            is_relevant = key.client_kind == SERVICE and key.client in names
        elif key.server_kind == SERVICE:
            is_relevant = key.server in names
        else:
            is_relevant = key.network_id == network.id
        if not is_relevant:
            continue
        if key.verdict == REFUSED and not include_refused:
            if _without_verdict(key) not in passed:
                writer.result.refused.append(_describe(key))
        elif key.server_kind == OUTSIDE:
            outgoing[key.client].append(key)
        else:
            incoming[key.server_kind, key.server].append(key)
    for service in sorted(members, key=lambda each: each.spec.annotations.name):
        name = service.spec.annotations.name
        writer.add_service(service, incoming.pop((SERVICE, name), []), outgoing[name])
    for _, keys in sorted(incoming.items()):
        writer.add_target(keys)
    writer.result.gaps = list(
        dict.fromkeys([*(gap.text for gap in observed.gaps), *writer.result.gaps])
    )
    return writer.result


class _Writer:
    """Adds rules to a suggestion. Names come from other nodes, so everything must parse back to what it stands for."""

    def __init__(self, result: Suggestion, services: Iterable[Service], observed: Observed) -> None:
        self.result = result
        self._services = {each.spec.annotations.name for each in services}
        self._subnets = {
            each.id: [ipaddress.ip_network(config.subnet) for config in each.ipam.configs]
            for each in observed.networks or ()
            if each.ipam is not None
        }

    def add_service(
        self, service: Service, incoming: list[FlowKey], outgoing: list[FlowKey]
    ) -> None:
        name, present = service.spec.annotations.name, service.spec.annotations.labels
        stack = present.get(STACK_LABEL, "")
        texts = {}
        if incoming or ALLOW in present:
            texts[ALLOW] = self._allow(name, incoming, stack)
        if OUTBOUND in present:
            groups = self._grouped(outgoing, _destination)
            rules = [OutboundRule(ports, prefixes) for ports, prefixes in groups]
            texts[OUTBOUND] = self._checked(name, format_rules(rules), parse_outbound)
        if labels := {label: text for label, text in texts.items() if text}:
            replaces = {
                key: present[key] for key in labels if present.get(key, labels[key]) != labels[key]
            }
            self.result.services.append(
                ServiceLabels(service=name, stack=stack, labels=labels, replaces=replaces)
            )

    def add_target(self, incoming: list[FlowKey]) -> None:
        """Add the rules of a standalone container, or of an address behind a gateway."""
        first = incoming[0]
        try:
            if first.server_kind != CONTAINER:
                self._routed(first.network_id, first.server)
            parse_target(first.server)
        except InvalidArgumentError as error:
            self.result.gaps += (f"no rule for {_describe(key)}: {error}" for key in incoming)
            return
        if (text := self._allow(first.server, incoming, "")) not in {"", "none"}:
            self.result.targets[first.server] = text

    def _allow(self, server: str, incoming: list[FlowKey], stack: str) -> str:
        groups = self._grouped(incoming, lambda key: self._client(key, stack))
        rules = [Rule(ports, clients) for ports, clients in groups]
        return self._checked(server, format_rules(rules), parse_allow)

    def _checked(self, owner: str, text: str, parse: Callable[[str], object]) -> str:
        """Return the value of a label; nothing if managers would refuse it."""
        try:
            parse(text)
        except InvalidArgumentError as error:
            self.result.gaps.append(f"{owner} needs wider rules, such as ranges: {error}")
            return ""
        return text

    def _grouped(
        self, keys: Iterable[FlowKey], peer: Callable[[FlowKey], _Peer]
    ) -> Iterator[tuple[tuple[Ports, ...], tuple[_Peer, ...]]]:
        """Yield the ports and peers of each rule: ports with the same peers share one."""
        peers: dict[Ports, set[_Peer]] = defaultdict(set)
        for key in keys:
            try:
                ports, found = _ports(key), peer(key)
            except InvalidArgumentError as error:
                self.result.gaps.append(f"no rule for {_describe(key)}: {error}")
            else:
                peers[ports].add(found)
        groups: dict[tuple[_Peer, ...], list[Ports]] = defaultdict(list)
        for ports in sorted(peers, key=lambda each: (each.protocol == "icmp", each)):
            groups[tuple(sorted(peers[ports], key=str))].append(ports)
        for members, listed in groups.items():
            ranges = _ranges(listed)
            for i in range(0, len(ranges), MAX_ITEMS):
                for j in range(0, len(members), MAX_ITEMS):
                    yield ranges[i : i + MAX_ITEMS], members[j : j + MAX_ITEMS]

    def _client(self, key: FlowKey, stack: str) -> Client:
        """Return the shortest selector that matches the client and nobody else."""
        if key.client_kind == SERVICE:
            short = key.client.removeprefix(f"{stack}_") if stack else key.client
            candidates = [Client(Kind.NAME, short), Client(Kind.SERVICE, key.client)]
        elif key.client_kind == CONTAINER:
            candidates = [Client(Kind.CONTAINER, key.client)]
        else:
            return Client(Kind.PREFIX, str(self._routed(key.network_id, key.client)))
        others = self._services - {key.client}
        for client in candidates:
            is_exact = not any(tag.removeprefix("service:") in others for tag in client.tags(stack))
            rule = Rule((Ports("all"),), (client,))
            with contextlib.suppress(InvalidArgumentError):
                if is_exact and parse_allow(str(rule)) == (rule,):
                    return client
        raise InvalidArgumentError("rules cannot express this name")

    def _routed(self, network_id: str, address: str) -> IPNetwork:
        """Return an address as a prefix, unless the network may give it to another container."""
        prefix = _prefix(address)
        if any(prefix.network_address in subnet for subnet in self._subnets.get(network_id, ())):
            raise InvalidArgumentError(f"the owner of {prefix.network_address} is unknown")
        return prefix


def _network_ids(service: Service, networks: Iterable[Network]) -> Collection[str]:
    targets = {each.target for each in service.spec.task.networks or service.spec.networks}
    return {each.id for each in networks if {each.id, each.spec.annotations.name} & targets}


def _without_verdict(key: FlowKey) -> tuple[str, ...]:
    return key.client_kind, key.client, key.server_kind, key.server, port_text(key)


def _describe(key: FlowKey) -> str:
    return printable(f"{key.client} -> {key.server} {port_text(key)}")


def _ports(key: FlowKey) -> Ports:
    if key.protocol == "icmp":
        return Ports("icmp")
    if key.protocol in PORT_PROTOCOLS and 0 < key.port <= 0xFFFF:
        return Ports(key.protocol, key.port, key.port)
    raise InvalidArgumentError("only 'all' would allow it")


def _ranges(ports: Iterable[Ports]) -> tuple[Ports, ...]:
    """Join consecutive ports; they must be sorted."""
    ranges: list[Ports] = []
    for each in ports:
        if ranges and (ranges[-1].protocol, ranges[-1].last + 1) == (each.protocol, each.first):
            ranges[-1] = Ports(each.protocol, ranges[-1].first, each.last)
        else:
            ranges.append(each)
    return tuple(ranges)


def _destination(key: FlowKey) -> IPNetwork:
    return _prefix(key.server)


def _prefix(address: str) -> IPNetwork:
    with contextlib.suppress(ValueError):
        if "%" not in address:
            return ipaddress.ip_network(ipaddress.ip_address(address))
    raise InvalidArgumentError("its owner is unknown")
