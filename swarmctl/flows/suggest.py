"""Derives the narrowest rules that allow the observed flows.

Traffic that passes today must still pass with them. So a flow that no rule describes exactly gets a
wider one, and no present rule is dropped while anything is unknown.
"""

from __future__ import annotations

import contextlib
import ipaddress
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, TypeVar

from swarm.errors import InvalidArgumentError
from swarm.model import Network, Service
from swarm.reports.flows import ALLOWED, CONTAINER, OUTSIDE, REFUSED, SERVICE, FlowKey, port_text
from swarm.settings.policy import (
    ALLOW,
    MAX_ITEMS,
    OUTBOUND,
    PORT_PROTOCOLS,
    STACK_LABEL,
    Client,
    Kind,
    Mode,
    OutboundRule,
    Ports,
    Rule,
    format_rules,
    is_host_name,
    matches_name,
    mode_of,
    names_in,
    parse_allow,
    parse_outbound,
    parse_target,
    targets_of,
)
from swarm.util.ip import IPNetwork
from swarmctl.flows.collect import Observed, server_text
from swarmctl.text import printable

_Peer = TypeVar("_Peer", Client, IPNetwork, str)
_Rule = TypeVar("_Rule", Rule, OutboundRule)

_ALL: Final = Ports("all")
_LINK_LOCAL: Final = ipaddress.ip_network("fe80::/10")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceLabels:
    """The suggested labels for a service. ``replaces`` holds the current values that change."""

    service: str
    stack: str
    labels: Mapping[str, str]
    replaces: Mapping[str, str]


@dataclass(slots=True, kw_only=True)
class Suggestion:
    """The suggested policy rules for a network, with notes on their limits.

    Attributes:
        network: its name.
        services: the labels of its services.
        targets: rules for servers that are not services, by container name or address.
        refused: flows that were left out because they were refused.
        earlier: flows that were left out because their last connection began too long ago.
        widened: flows whose rule allows more than was observed, with the reason.
        gaps: why the rules may not allow all traffic.
        keeps_rules: the labels add to the present rules, because some traffic is unknown.
    """

    network: str
    services: list[ServiceLabels] = field(default_factory=list)
    targets: dict[str, str] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)
    earlier: list[str] = field(default_factory=list)
    widened: list[str] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    keeps_rules: bool = False


def suggest(
    network: Network,
    services: Sequence[Service],
    observed: Observed,
    *,
    include_refused: bool = False,
    since: int = 0,
) -> Suggestion:
    """Suggest policy rules for the servers on a network, based on the observed flows.

    A service has the same rules on all its networks, so its flows on the others count, too.
    Outbound rules are suggested only for services that have some, because the others' outbound
    connections are not recorded. Flows whose last connection began before ``since``, in nanoseconds
    since the epoch, are left out.
    """
    networks = observed.networks or (network,)
    members = [service for service in services if network.id in _network_ids(service, networks)]
    related = {network.id}
    for service in members:
        related.update(_network_ids(service, networks))
        if OUTBOUND in service.spec.annotations.labels:
            related.add("")  # outbound flows have no network
    everything = observed.only(related)
    observed = observed.only(related, since)
    name = network.spec.annotations.name
    result = Suggestion(network=name, gaps=[gap.text for gap in observed.gaps])
    if mode_of(network.spec.annotations.labels) is Mode.OPEN:
        result.gaps.append(f"{name} is open now, so its latest connections were not recorded")
    writer = _Writer(result, services, observed)
    names = {member.spec.annotations.name for member in members}
    incoming: dict[tuple[str, str], list[FlowKey]] = defaultdict(list)
    outgoing: dict[str, list[FlowKey]] = defaultdict(list)
    passed = {_without_verdict(flow.key) for flow in observed.flows if flow.key.verdict != REFUSED}
    for flow in everything.flows:
        key = flow.key
        if not _is_relevant(key, network.id, names):
            continue
        if flow.last_seen < since:
            if key.verdict != REFUSED and _without_verdict(key) not in passed:
                result.earlier.append(_describe(key))
        elif key.verdict == REFUSED and not include_refused:
            if _without_verdict(key) not in passed:
                result.refused.append(_describe(key))
        elif reason := writer.why_inexpressible(key):
            result.gaps.append(f"no rule for {_describe(key)}: {reason}")
        elif key.server_kind == OUTSIDE:
            outgoing[key.client].append(key)
        else:
            incoming[key.server_kind, key.server].append(key)
    result.keeps_rules = bool(result.gaps)
    for service in sorted(members, key=lambda member: member.spec.annotations.name):
        name = service.spec.annotations.name
        writer.add_service(service, incoming.pop((SERVICE, name), []), outgoing[name])
    targets = targets_of(network.spec.annotations.labels)
    for (_, target), keys in sorted(incoming.items()):
        writer.add_target(target, targets.get(target, "none"), keys)
    for texts in (result.earlier, result.widened, result.gaps):
        texts[:] = dict.fromkeys(texts)
    return result


def _is_relevant(key: FlowKey, network_id: str, members: Collection[str]) -> bool:
    """Return whether a flow may depend on the rules of a network or of its services."""
    if key.server_kind == OUTSIDE:
        return key.client in members if key.client_kind == SERVICE else key.client_kind != CONTAINER
    if key.server_kind == SERVICE:
        return key.server in members
    return key.network_id == network_id


class _Writer:
    """Adds rules to a suggestion.

    Names come from other nodes and are untrusted, so each selector is parsed again to confirm its
    meaning.
    """

    def __init__(self, result: Suggestion, services: Iterable[Service], observed: Observed) -> None:
        self._result = result
        self._services = {service.spec.annotations.name for service in services}
        self._subnets: dict[str, list[IPNetwork]] = {}
        for network in observed.networks or ():
            if network.ipam is not None:
                subnets = [ipaddress.ip_network(config.subnet) for config in network.ipam.configs]
                self._subnets[network.id] = subnets

    def why_inexpressible(self, key: FlowKey) -> str:
        """Explain why no rule can describe a flow's client or server, or return "" if one can."""
        try:
            if key.server_kind == OUTSIDE:
                _destination(key)
                return "" if key.client_kind == SERVICE else "its client is unknown"
            self._client(key, "")
            if key.server_kind not in {SERVICE, CONTAINER}:
                self._routed(key.network_id, key.server)
            if key.server_kind != SERVICE:
                parse_target(key.server)
        except InvalidArgumentError as error:
            return str(error)
        return ""

    def add_service(
        self, service: Service, incoming: list[FlowKey], outgoing: list[FlowKey]
    ) -> None:
        name = service.spec.annotations.name
        present = service.spec.annotations.labels
        stack = present.get(STACK_LABEL, "")
        texts = {}
        if incoming or ALLOW in present:
            texts[ALLOW] = self._allow(name, present.get(ALLOW, "none"), incoming, stack)
        if OUTBOUND in present:
            texts[OUTBOUND] = self._outbound(name, present[OUTBOUND], outgoing)
        labels = {label: text for label, text in texts.items() if text}
        if labels:
            replaces = {
                key: present[key] for key in labels if present.get(key, labels[key]) != labels[key]
            }
            self._result.services.append(
                ServiceLabels(service=name, stack=stack, labels=labels, replaces=replaces)
            )

    def add_target(self, target: str, present: str, incoming: list[FlowKey]) -> None:
        """Add the rules of a standalone container, or of an address behind a gateway."""
        if text := self._allow(target, present, incoming, ""):
            self._result.targets[target] = text

    def _allow(self, server: str, present: str, incoming: list[FlowKey], stack: str) -> str:
        groups = self._grouped(incoming, lambda key: self._client(key, stack))
        rules = [Rule(ports, clients) for ports, clients in groups]
        old = _parsed(present, parse_allow)
        kept = old if self._result.keeps_rules else _by_label(old, incoming)
        return self._checked(server, (*kept, *rules), parse_allow)

    def _outbound(self, client: str, present: str, outgoing: list[FlowKey]) -> str:
        """Return a service's suggested outbound rules.

        They prefer hostnames, because addresses change, and keep existing wildcards that are in
        use.
        """
        old = _parsed(present, parse_outbound)
        wildcards = sorted(name for name in names_in(old) if name.startswith("*"))
        named = []
        bare = []
        for key in outgoing:
            if not _is_named(key):
                bare.append(key)
                continue
            for name in key.server_names:
                matching = (wildcard for wildcard in wildcards if matches_name(wildcard, name))
                named.append(replace(key, server=next(matching, name)))
        rules = [OutboundRule(ports, (), names) for ports, names in self._grouped(named, _host)]
        for ports, destinations in self._grouped(bare, _destination):
            rules.append(OutboundRule(ports, destinations))
        kept = old if self._result.keeps_rules else _by_name(old, bare)
        return self._checked(client, (*kept, *rules), parse_outbound)

    def _checked(
        self, owner: str, rules: Iterable[_Rule], parse: Callable[[str], tuple[_Rule, ...]]
    ) -> str:
        """Format rules as a label value.

        If the managers would reject it, note a gap and return an empty string, which leaves the
        current label unchanged.
        """
        text = format_rules(dict.fromkeys(rules))
        try:
            parse(text)
        except InvalidArgumentError as error:
            self._result.gaps.append(f"{owner} needs wider rules, such as ranges: {error}")
            return ""
        return text

    def _grouped(
        self, keys: Iterable[FlowKey], peer: Callable[[FlowKey], _Peer]
    ) -> Iterator[tuple[tuple[Ports, ...], tuple[_Peer, ...]]]:
        """Group flows into (ports, peers) pairs, one per rule.

        Ports with the same peers are merged.
        """
        peers: dict[Ports, set[_Peer]] = defaultdict(set)
        for key in keys:
            peers[_ports(key)].add(peer(key))
            if _ports(key) == _ALL:
                self._result.widened.append(f"{_describe(key)}: only 'all' allows it")
        unlimited = peers.get(_ALL, set())
        for ports in peers.keys() - {_ALL}:
            peers[ports] -= unlimited  # these peers may already use every port
            if not peers[ports]:
                del peers[ports]
        groups: dict[tuple[_Peer, ...], list[Ports]] = defaultdict(list)
        for ports in sorted(
            peers, key=lambda port_range: (port_range.protocol == "icmp", port_range)
        ):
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
        elif _prefix(key.client).network_address in _LINK_LOCAL:  # IPv6 multicast
            reason = "a link-local address changes with its container"
            self._result.widened.append(f"{_describe(key)}: {reason}")
            return Client(Kind.PREFIX, str(_LINK_LOCAL))
        else:
            return Client(Kind.PREFIX, str(self._routed(key.network_id, key.client)))
        others = self._services - {key.client}
        for client in candidates:
            is_exact = not any(tag.removeprefix("service:") in others for tag in client.tags(stack))
            rule = Rule((_ALL,), (client,))
            with contextlib.suppress(InvalidArgumentError):
                if is_exact and parse_allow(str(rule)) == (rule,):
                    return client
        raise InvalidArgumentError("rules cannot express this name")

    def _routed(self, network_id: str, address: str) -> IPNetwork:
        """Convert an address to a prefix, rejecting one that the network could reassign."""
        prefix = _prefix(address)
        if any(prefix.network_address in subnet for subnet in self._subnets.get(network_id, ())):
            raise InvalidArgumentError(f"the owner of {prefix.network_address} is unknown")
        return prefix


def _parsed(text: str, parse: Callable[[str], tuple[_Rule, ...]]) -> tuple[_Rule, ...]:
    """Parse existing rules. Stored data: they may be invalid, and then yield none."""
    try:
        return parse(text)
    except InvalidArgumentError:
        return ()


def _by_label(rules: Iterable[Rule], incoming: Iterable[FlowKey]) -> Iterator[Rule]:
    """Yield the label rules that may have admitted a standalone container.

    They are kept because the next such container may have a different name.
    """
    used = {
        (key.protocol, key.port)
        for key in incoming
        if key.client_kind == CONTAINER and key.verdict == ALLOWED
    }
    for rule in rules:
        ports = _used_ports(rule.ports, used)
        clients = tuple(client for client in rule.clients if client.kind is Kind.LABEL)
        if ports and clients:
            yield Rule(ports, clients)


def _by_name(rules: Sequence[OutboundRule], bare: Iterable[FlowKey]) -> Iterator[OutboundRule]:
    """Yield the hostname rules that may have allowed a flow whose hostname was not recorded."""
    used = set()
    for key in bare:
        address = _destination(key).network_address
        if key.verdict == ALLOWED and not any(
            rule.allows(address, key.protocol, key.port) for rule in rules
        ):
            used.add((key.protocol, key.port))
    for rule in rules:
        ports = _used_ports(rule.ports, used)
        if ports and rule.names:
            yield OutboundRule(ports, (), rule.names)


def _used_ports(ranges: Iterable[Ports], used: Collection[tuple[str, int]]) -> tuple[Ports, ...]:
    """Return the port ranges that contain at least one of the (protocol, port) pairs."""

    def is_used(ports: Ports) -> bool:
        return any(ports.matches(protocol, port) for protocol, port in used)

    return tuple(filter(is_used, ranges))


def _is_named(key: FlowKey) -> bool:
    return bool(key.server_names) and all(map(is_host_name, key.server_names))


def _host(key: FlowKey) -> str:
    return key.server


def _network_ids(service: Service, networks: Iterable[Network]) -> Collection[str]:
    targets = {config.target for config in service.spec.task.networks or service.spec.networks}
    return {
        network.id
        for network in networks
        if network.id in targets or network.spec.annotations.name in targets
    }


def _without_verdict(key: FlowKey) -> tuple[str, ...]:
    return key.client_kind, key.client, key.server_kind, key.server, port_text(key)


def _describe(key: FlowKey) -> str:
    return printable(f"{key.client} -> {server_text(key)} {port_text(key)}")


def _ports(key: FlowKey) -> Ports:
    if key.protocol == "icmp":
        return Ports("icmp")
    if key.protocol in PORT_PROTOCOLS and 0 < key.port <= 0xFFFF:
        return Ports(key.protocol, key.port, key.port)
    return _ALL


def _ranges(ports: Iterable[Ports]) -> tuple[Ports, ...]:
    """Merge consecutive ports into ranges. The input must be sorted."""
    ranges: list[Ports] = []
    for port in ports:
        if ranges and (ranges[-1].protocol, ranges[-1].last + 1) == (port.protocol, port.first):
            ranges[-1] = Ports(port.protocol, ranges[-1].first, port.last)
        else:
            ranges.append(port)
    return tuple(ranges)


def _destination(key: FlowKey) -> IPNetwork:
    return _prefix(key.server)


def _prefix(address: str) -> IPNetwork:
    with contextlib.suppress(ValueError):
        if "%" not in address:
            return ipaddress.ip_network(ipaddress.ip_address(address))
    raise InvalidArgumentError("its owner is unknown")
