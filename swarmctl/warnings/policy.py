"""Checks policy settings for mistakes.

The checks need only specs, so they also work on a stack that is not deployed yet.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import Final, NamedTuple

from swarm import model
from swarm.api import codec
from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import PortConfig
from swarm.contract import LAYER2_OPTION
from swarm.errors import InvalidArgumentError
from swarm.settings import allowlists, policy
from swarm.settings.labels import Place, invalid_values, mode_errors
from swarm.settings.network_options import is_bridged
from swarm.settings.policy import ALLOW, STACK_LABEL, Client, Kind, Mode, Rule
from swarmctl.warnings.label_warnings import (
    IgnoredLabel,
    ignored_network_labels,
    ignored_service_labels,
    unknown_labels,
)
from swarmctl.warnings.policy_clients import AttachedService, Clients

MAX_LISTED: Final = 5
"""Maximum number of ports listed in one finding."""

SERVICE: Final = "service"
NETWORK: Final = "network"

_PROTOCOLS: Final[Mapping[int, str]] = dict(enumerate(policy.PORT_PROTOCOLS))
_BRIDGED: Final = "a bridged network cannot have a policy: use a routed one, or remove the rules"
_UNCHANGED: Final = "deploying a stack does not change an existing network, so "


class Fault(StrEnum):
    """The kind of a finding. Scripts rely on these names."""

    INVALID = "invalid"
    """A value that managers would refuse."""
    LABEL = "ignored-label"
    """An unknown or misplaced label."""
    OPEN = "open-network"
    """The rules are not enforced, because the network is open."""
    AUDIT = "audit-mode"
    """The rules are only audited."""
    PUBLISHED = "published-port"
    """A port bypasses the policy. A rule such as ``443 from any`` declares it public."""
    CLIENT = "unmatched-client"
    """No service on the server's networks matches a rule's client."""
    PORT = "wrong-port"
    """A rule names the published port instead of the container's."""
    UNCHANGED = "unchanged-network"
    """The file differs from an existing network, which deploying will not change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A policy setting that may not have the intended effect.

    Attributes:
        fault: its kind.
        kind: :data:`SERVICE`, :data:`NETWORK`, ``config`` or ``secret``.
        name: the name of that object.
        text: what was found, without a full stop.
        fix: the remedy, or empty if ``text`` includes it.
        is_problem: false for a mere note about a setting that may be intentional.
    """

    fault: Fault
    kind: str
    name: str
    text: str
    fix: str = ""
    is_problem: bool = True

    def __str__(self) -> str:
        return f"{self.text}: {self.fix}" if self.fix else self.text


@dataclass(frozen=True, slots=True)
class _Subject:
    kind: str
    name: str

    def finding(
        self, fault: Fault, text: str, fix: str = "", *, is_problem: bool = True
    ) -> Finding:
        return Finding(
            fault=fault, kind=self.kind, name=self.name, text=text, fix=fix, is_problem=is_problem
        )

    def invalid(self, errors: Iterable[str]) -> Iterator[Finding]:
        return (
            self.finding(Fault.INVALID, f"{self.kind} {self.name}: {error}") for error in errors
        )

    def ignored(self, labels: Iterable[IgnoredLabel]) -> Iterator[Finding]:
        for label in labels:
            text = f"{self.kind} {self.name}: {label.warning}"
            yield self.finding(Fault.LABEL, text, is_problem=label.is_mistake)


class Specs:
    """The service and network specs of a cluster or stack, with the policy checks on them.

    Args:
        services: the service specs. A later one replaces an earlier one of the same name.
        networks: the network specs by ID, or by name if they have none yet.
        unknown: the names of networks that services use, but whose settings and other members are
            not known.
        files: the labels of a stack file's configs and secrets, by kind and name.

    Attributes:
        services: the service specs by name.
        networks: the network specs by name.
    """

    def __init__(
        self,
        services: Iterable[ServiceSpec] = (),
        networks: Mapping[str, NetworkSpec] | None = None,
        unknown: Iterable[str] = (),
        files: Mapping[tuple[str, str], Mapping[str, str]] | None = None,
    ) -> None:
        self._files = dict(files or {})
        self._by_id = dict(networks or {})
        self._unknown = frozenset(unknown)
        self.services = {spec.annotations.name: spec for spec in services}
        self.networks = {spec.annotations.name: spec for spec in self._by_id.values()}

    def _deployed(self, stack: Specs) -> Specs:
        """Return the specs after deploying ``stack``, which leaves existing networks unchanged."""
        networks = {
            name: spec for name, spec in stack.networks.items() if name not in self.networks
        }
        return Specs(
            (*self.services.values(), *stack.services.values()),
            self._by_id | networks,
            stack._unknown.difference(self.networks),
        )

    def stack(self, name: str) -> Specs:
        """Return the services and networks of one stack."""
        return Specs(
            (spec for spec in self.services.values() if _stack(spec) == name),
            {key: spec for key, spec in self._by_id.items() if _stack(spec) == name},
        )

    def findings(self) -> Iterator[Finding]:
        """Yield the findings of all networks and services."""
        for name in sorted(self.networks):
            yield from self.of_network(name)
        for name in sorted(self.services):
            yield from self.of_service(name)

    def of_stack(self, stack: Specs) -> Iterator[Finding]:
        """Yield the findings that a stack would have if it were deployed to this cluster."""
        after = self._deployed(stack)
        for name, wanted in sorted(stack.networks.items()):
            yield from _labels_of_network(wanted)
            if name in self.networks:
                yield from _unchanged(wanted, self.networks[name])
                yield from _unchanged_options(wanted, self.networks[name])
            yield from after.rules_of_network(name)
        for name in sorted(stack.services):
            yield from after.of_service(name)
        for (kind, name), labels in sorted(stack._files.items()):
            subject = _Subject(kind, name)
            yield from subject.invalid(error for _, error in invalid_values(labels, Place.FILE))
            yield from subject.ignored(unknown_labels(labels, Place.FILE))

    def of_network(self, name: str) -> Iterator[Finding]:
        yield from _labels_of_network(self.networks[name])
        yield from self.rules_of_network(name)

    def of_service(self, name: str) -> Iterator[Finding]:
        spec = self.services[name]
        subject = _Subject(SERVICE, name)
        labels = dict(spec.annotations.labels)
        for unknown in unknown_labels(spec.annotations.labels, Place.SERVICE):
            del labels[unknown.key]  # It is reported below, with a correction.
        errors = _errors(policy.check_labels, labels, Place.SERVICE)
        yield from subject.invalid(dict.fromkeys((*errors, *self._allowlist_errors(spec))))
        if mode := spec.WhichOneof("mode"):
            yield from subject.invalid(mode_errors(spec.annotations.labels, mode))
        yield from subject.ignored(ignored_service_labels(spec))
        yield from self.rules_of_service(name)

    def _allowlist_errors(self, spec: ServiceSpec) -> Iterator[str]:
        labels = spec.annotations.labels
        if any(key.startswith(allowlists.CLIENTS) for key in labels):
            targets = {config.target for config in (*spec.task.networks, *spec.networks)}
            networks = (self._by_id.get(target, self.networks.get(target)) for target in targets)
            drivers = {network.driver_config.name for network in networks if network is not None}
            ports = [codec.decode(model.PortConfig, port) for port in spec.endpoint.ports]
            yield from allowlists.errors(labels, ports, drivers | (targets & {"host"}))

    def rules_of_network(self, name: str) -> Iterator[Finding]:
        """Yield the findings about a network's rules for standalone containers and prefixes."""
        network = self.networks[name]
        subject = _Subject(NETWORK, name)
        targets = policy.targets_of(network.annotations.labels)
        if targets and _mode(network) is Mode.OPEN:
            text = f"network {name} is open, so its rules have no effect"
            fix = _BRIDGED if _is_bridged(network) else _enforce(name)
            yield subject.finding(Fault.OPEN, text, fix)
        for target, text in sorted(targets.items()):
            if target in self.services:
                yield subject.finding(
                    Fault.LABEL,
                    f"the rules of network {name} for {target} do not apply to the service"
                    f" {target}",
                    f"give the service the label {ALLOW}",
                )
            yield from self._unmatched(subject, f"{target} on {name}", _rules(text), "", [name])

    def rules_of_service(self, name: str) -> Iterator[Finding]:
        """Yield the findings about a service's rules and published ports."""
        spec = self.services[name]
        subject = _Subject(SERVICE, name)
        labels = spec.annotations.labels
        networks = self.networks_of(name)
        modes = {
            network: _mode(self.networks[network])
            for network in networks
            if network in self.networks
        }
        rules = _rules(labels.get(ALLOW, "none"))
        targets = {_ports(port, port.target_port) for port in spec.endpoint.ports}
        if ALLOW in labels and not networks:
            text = f"the rules of {name} have no effect"
            yield subject.finding(Fault.OPEN, text, "it is on no overlay network")
        elif ALLOW in labels and not (
            Mode.ENFORCE in modes.values() and policy.only_confirms(rules, targets)
        ):
            yield from _not_enforced(
                subject, modes, self.networks, self._by_id.keys(), in_stack=bool(_stack(spec))
            )
            yield from self._unmatched(subject, name, rules, _stack(spec), networks)
        if set(modes.values()) - {Mode.OPEN}:
            unlisted = [port for port in spec.endpoint.ports if not _has_allowlist(labels, port)]
            yield from _published(subject, unlisted, rules, restricted=ALLOW in labels)
        yield from _wrong_ports(subject, spec.endpoint.ports, rules)

    def networks_of(self, service: str) -> list[str]:
        """Return the names of a service's overlay networks."""
        spec = self.services[service]
        targets = {config.target for config in (*spec.task.networks, *spec.networks)}
        names = set()
        for target in targets:
            network = self._by_id.get(target, self.networks.get(target))
            if network is not None and _is_overlay(network):
                names.add(network.annotations.name)
        return sorted(names | (targets & self._unknown))

    @cached_property
    def _clients(self) -> Clients:
        members = {}
        for name, spec in self.services.items():
            identity = policy.service_identity(
                name, spec.annotations.labels, spec.task.container.labels
            )
            members[name] = AttachedService(identity, frozenset(self.networks_of(name)))
        return Clients(members)

    def _unmatched(
        self,
        subject: _Subject,
        server: str,
        rules: Iterable[Rule],
        stack: str,
        networks: Sequence[str],
    ) -> Iterator[Finding]:
        is_known = self._unknown.isdisjoint(networks)
        attachable = not is_known or any(self.networks[name].attachable for name in networks)
        clients = [client for rule in rules for client in rule.clients]
        for client in dict.fromkeys(clients):
            if why := self._clients.unmatched(client, stack, networks, attachable=attachable):
                text = f"{str(client)!r} in the rules of {server} matches {why.matches}"
                yield subject.finding(
                    Fault.CLIENT, text, why.fix, is_problem=why.certain and is_known
                )


class Selected(NamedTuple):
    """The service and stack names that rules refer to, and whether any rule selects by label."""

    services: set[str]
    stacks: set[str]
    has_labels: bool


def selected_by(servers: Iterable[ServiceSpec]) -> Selected:
    """Return the services and stacks that the rules of ``servers`` may refer to."""
    names: dict[str, set[str]] = defaultdict(set)
    for spec in servers:
        rules = _rules(spec.annotations.labels.get(ALLOW, "none"))
        for rule in rules:
            for client in rule.clients:
                meant = client
                if client.kind is Kind.CONTAINER:  # the user may have meant a service
                    meant = Client(Kind.NAME, client.value)
                for tag in meant.tags(_stack(spec)):
                    kind, _, name = tag.partition(":")
                    names[kind].add(name)
    return Selected(names[Kind.SERVICE], names[Kind.STACK] - {""}, Kind.LABEL in names)


def _labels_of_network(network: NetworkSpec) -> Iterator[Finding]:
    subject = _Subject(NETWORK, network.annotations.name)
    labels = network.annotations.labels
    yield from subject.invalid(_errors(policy.check_network_labels, labels, Place.NETWORK))
    options = network.driver_config.options
    yield from subject.invalid(error for _, error in invalid_values(options, Place.NETWORK_OPTION))
    yield from subject.ignored(ignored_network_labels(network))
    if _mode(network) is not Mode.OPEN and not _is_overlay(network):
        yield from subject.invalid(["only overlay networks can have a policy"])


def _unchanged_options(wanted: NetworkSpec, present: NetworkSpec) -> Iterator[Finding]:
    """Report a stack file's driver options that are ignored because the network already exists."""
    name = wanted.annotations.name
    new = {key.lower(): value for key, value in wanted.driver_config.options.items()}
    old = {key.lower(): value for key, value in present.driver_config.options.items()}
    texts = []
    if is_bridged(new) != is_bridged(old):
        kind = "bridged" if is_bridged(old) else "routed"
        texts.append(f"network {name} stays {kind}, although {LAYER2_OPTION} has changed")
    for key, value in sorted(new.items()):
        if key != LAYER2_OPTION and old.get(key) != value:
            texts.append(f"network {name} does not get the file's option {key[:80]}")
    fix = f"{_UNCHANGED}give it another name in the file"
    for text in texts:
        yield _Subject(NETWORK, name).finding(Fault.UNCHANGED, text, fix, is_problem=False)


def _unchanged(wanted: NetworkSpec, present: NetworkSpec) -> Iterator[Finding]:
    """Report stack file policy settings that are ignored because the network already exists."""
    name = wanted.annotations.name
    subject = _Subject(NETWORK, name)
    labels = wanted.annotations.labels
    if policy.MODE in labels and _mode(wanted) is not _mode(present):
        yield subject.finding(
            Fault.UNCHANGED,
            f"the file says {_mode(wanted)}, but network {name} stays in {_mode(present)} mode",
            f"{_UNCHANGED}run 'swarm network update --policy {_mode(wanted)} {name}'",
        )
    targets = policy.targets_of(present.annotations.labels)
    for target, text in sorted(policy.targets_of(labels).items()):
        if _rules(text) != _rules(targets.get(target, "none")):
            yield subject.finding(
                Fault.UNCHANGED,
                f"network {name} does not get the file's rules for {target}",
                f"{_UNCHANGED}set them with 'swarm network update --allow'",
            )


def _not_enforced(
    subject: _Subject,
    modes: Mapping[str, Mode],
    networks: Mapping[str, NetworkSpec],
    planned: Container[str],
    *,
    in_stack: bool,
) -> Iterator[Finding]:
    """Yield a finding for each of a service's networks that is not in enforce mode.

    ``planned`` contains the names of networks that do not exist yet.
    """
    service = subject.name
    for network, mode in modes.items():
        fix = _enforce(network)
        if in_stack:
            fix = _UNCHANGED + fix
        if network in planned:
            fix = f"create it with the label {policy.MODE}=enforce, or later {_enforce(network)}"
        if _is_bridged(networks[network]):
            fix = _BRIDGED
        if mode is Mode.AUDIT:
            text = (
                f"network {network} is in audit mode, so the rules of {service} refuse nothing"
                " there"
            )
            yield subject.finding(Fault.AUDIT, text, fix, is_problem=False)
        elif mode is Mode.OPEN and Mode.ENFORCE in modes.values():
            text = f"network {network} is open, so every container on it can reach {service}"
            yield subject.finding(Fault.OPEN, text, fix)
        elif mode is Mode.OPEN:
            text = f"network {network} is open, so the rules of {service} have no effect there"
            yield subject.finding(Fault.OPEN, text, fix)


def _published(
    subject: _Subject, ports: Iterable[PortConfig], rules: Sequence[Rule], *, restricted: bool
) -> Iterator[Finding]:
    """Yield a finding if published ports bypass the policy, unless a rule allows any client."""
    public = []
    for rule in rules:
        if any(client.kind is Kind.ANY for client in rule.clients):
            public.append(rule)
    uncovered = [port for port in ports if not _has(public, port, port.target_port)]
    exposed = sorted({_ports(port, port.target_port) for port in uncovered})
    if exposed:
        first = min(uncovered, key=lambda port: _ports(port, port.target_port))
        listed = ", ".join(map(str, exposed[:MAX_LISTED]))
        if len(exposed) > MAX_LISTED:
            listed += ", ..."
        yield subject.finding(
            Fault.PUBLISHED,
            f"{subject.name} publishes port {listed}, which the network's policy does not cover",
            "whoever reaches the published address can connect without a rule. If that is"
            f" intended, add the rule '{exposed[0]} from any'; if not, list its clients in the"
            f" label {allowlists.CLIENTS}.{first.published_port or first.target_port}",
            is_problem=restricted,
        )


def _has_allowlist(labels: Mapping[str, str], port: PortConfig) -> bool:
    number = port.published_port or port.target_port
    clients = allowlists.clients_of(labels, number, _ports(port, number).protocol)
    return clients is not None and all(prefix.prefixlen for prefix in clients)


def _wrong_ports(
    subject: _Subject, ports: Sequence[PortConfig], rules: Sequence[Rule]
) -> Iterator[Finding]:
    """Yield a finding for each rule that names a published port instead of its target port."""
    named = {port_range for rule in rules for port_range in rule.ports}
    targets = {_ports(port, port.target_port) for port in ports}
    for port in ports:
        published = _ports(port, port.published_port)
        if published in named - targets and not _has(rules, port, port.target_port):
            yield subject.finding(
                Fault.PORT,
                f"the rules of {subject.name} name the published port {published}",
                f"write the port that its containers listen on, {_ports(port, port.target_port)}",
            )


def _ports(port: PortConfig, number: int) -> policy.Ports:
    return policy.Ports(_PROTOCOLS.get(port.protocol, "tcp"), number, number)


def _has(rules: Iterable[Rule], port: PortConfig, number: int) -> bool:
    protocol = _ports(port, number).protocol
    return any(port_range.matches(protocol, number) for rule in rules for port_range in rule.ports)


def _is_bridged(network: NetworkSpec) -> bool:
    options = network.driver_config.options
    return is_bridged({key.lower(): value for key, value in options.items()})


def _enforce(network: str) -> str:
    return f"run 'swarm network update --policy enforce {network}'"


def _stack(spec: ServiceSpec | NetworkSpec) -> str:
    return spec.annotations.labels.get(STACK_LABEL, "")


def _mode(network: NetworkSpec) -> Mode:
    return policy.mode_of(network.annotations.labels)


def _is_overlay(network: NetworkSpec) -> bool:
    return network.driver_config.name in {"", "overlay"}


def _rules(text: str) -> tuple[Rule, ...]:
    """Parse allow rules, returning none if they are invalid. That error is reported separately."""
    try:
        return policy.parse_allow(text)
    except InvalidArgumentError:
        return ()


def _errors(
    check: Callable[[Mapping[str, str]], None], labels: Mapping[str, str], place: Place
) -> list[str]:
    """Return the errors in individual label values, plus any error that ``check`` raises."""
    errors = [error for _, error in invalid_values(labels, place)]
    try:
        check(labels)
    except InvalidArgumentError as error:
        errors.append(str(error))
    return list(dict.fromkeys(errors))
