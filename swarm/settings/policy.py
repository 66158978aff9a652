"""Parses, formats and evaluates network policy rules. See ``docs/networking/policy.md``.

- ``overswarm.policy``, on a network: ``open``, ``audit`` or ``enforce``.
- ``overswarm.allow``, on a service or container: ``5432 from api, stack:tools; icmp from any``.
- ``overswarm.allow.TARGET``, on a network: the same rules, for a container name or a prefix.
- ``overswarm.outbound``, on a service or container: ``443 to *.example.org; all to 10.1.0.0/16``,
  or ``none``.

``str()`` of a rule, or of a part of one, gives text that parses to the same value.
"""

from __future__ import annotations

import difflib
import hashlib
import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, TypeVar

from swarm.contract import STACK_LABEL as STACK_LABEL  # noqa: PLC0414
from swarm.errors import InvalidArgumentError
from swarm.settings.label_intent import intended_label
from swarm.util.ip import IPAddress, IPNetwork

MODE: Final = "overswarm.policy"
ALLOW: Final = "overswarm.allow"
OUTBOUND: Final = "overswarm.outbound"

MAX_RULES: Final = 64
"""Maximum number of policy rules in one label."""
MAX_ITEMS: Final = 64
"""Maximum number of ports, clients or destinations in one policy rule."""
MAX_NAMES: Final = 64
"""Maximum number of distinct host names in one label. Each needs its own nftables sets."""
MAX_TEXT: Final = 8192
"""Maximum length of a policy label's value, in characters."""
MAX_CONTAINER_TEXT: Final = 400
"""Maximum size in bytes of a standalone container's rules, which must fit into a gossip packet."""

PORT_PROTOCOLS: Final = ("tcp", "udp", "sctp")
ANY_ADDRESS: Final = (ipaddress.ip_network("0.0.0.0/0"), ipaddress.ip_network("::/0"))

_METADATA_SERVICES: Final = tuple(
    ipaddress.ip_network(prefix)
    for prefix in (
        "100.100.100.200",  # Alibaba
        "168.63.129.16",  # Azure
        "fd00:42::42",  # Scaleway
        "fd00:a9fe:a9fe::1",  # Akamai
        "fd00:c1::a9fe:a9fe",  # Oracle
        "fd00:ec2::/32",  # Amazon
        "fd20:ce::254",  # Google
    )
)
"""Addresses of cloud metadata services outside the link-local ranges."""
_NAT64: Final = ipaddress.ip_network("64:ff9b::/96")

_NAME: Final = re.compile(r"[a-zA-Z0-9][-_.a-zA-Z0-9]{0,252}", re.ASCII)
_HOST_LABEL: Final = r"(?!-)[-_a-z0-9]{1,63}(?<!-)"
_HOST_NAME: Final = re.compile(rf"(?=.{{1,253}}$)(?:{_HOST_LABEL}\.)+(?=[a-z]){_HOST_LABEL}")
_PORTS: Final = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp))?", re.ASCII)
RULE_LIKE: Final = re.compile(r"^(?:none|audit|enforce)$|\s(?:from|to)\s", re.IGNORECASE)
_T = TypeVar("_T")


class Mode(StrEnum):
    """What a network does with connections that no rule allows."""

    OPEN = "open"
    AUDIT = "audit"
    ENFORCE = "enforce"


class Kind(StrEnum):
    """How a rule selects clients."""

    ANY = "any"
    NAME = "name"
    """Selects a service by its full name, or by its short name in the server's stack."""
    SERVICE = "service"
    CONTAINER = "container"
    STACK = "stack"
    """Selects all services of a stack, by default the server's own."""
    LABEL = "label"
    PREFIX = "prefix"


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The names and labels by which policy rules can select a container.

    All fields are empty if the container's node does not announce them.

    Attributes:
        service: the full name of its service.
        stack: the stack of that service.
        container: its name, if it is a standalone container.
        labels: a :func:`label_digest` of each label.
    """

    service: str = ""
    stack: str = ""
    container: str = ""
    labels: frozenset[bytes] = frozenset()

    @property
    def tags(self) -> frozenset[str]:
        """The strings, such as ``service:api``, by which rules match this container."""
        names = {"service": self.service, "stack": self.stack, "container": self.container}
        named = (f"{kind}:{name}" for kind, name in names.items() if name)
        return frozenset((*named, *(f"label:{digest.hex()}" for digest in self.labels)))


@dataclass(frozen=True, slots=True, order=True)
class Ports:
    """A protocol and port range in a policy rule. ``icmp`` and ``all`` have no port numbers."""

    protocol: str
    first: int = 0
    last: int = 0

    def matches(self, protocol: str, port: int) -> bool:
        """Return whether a connection is in the range; ``icmp`` stands for both IP versions."""
        in_range = self.protocol == "icmp" or self.first <= port <= self.last
        return self.protocol == "all" or (self.protocol == protocol and in_range)

    def __str__(self) -> str:
        if self.protocol not in PORT_PROTOCOLS:
            return self.protocol
        numbers = str(self.first) if self.first == self.last else f"{self.first}-{self.last}"
        return numbers if self.protocol == "tcp" else f"{numbers}/{self.protocol}"


@dataclass(frozen=True, slots=True, order=True)
class Client:
    """One entry in a policy rule's ``from`` list, such as a service name or an IP prefix."""

    kind: Kind
    value: str = ""

    @property
    def prefixes(self) -> tuple[IPNetwork, ...]:
        """The IP prefixes that this selector matches, or empty if it matches by identity."""
        if self.kind is Kind.PREFIX:
            return (ipaddress.ip_network(self.value),)
        return ANY_ADDRESS if self.kind is Kind.ANY else ()

    def tags(self, stack: str) -> frozenset[str]:
        """Return the :attr:`Identity.tags` that this selector matches for a server in ``stack``."""
        match self.kind:
            case Kind.NAME:
                names = {self.value, f"{stack}_{self.value}"} if stack else {self.value}
                return frozenset(f"service:{name}" for name in names)
            case Kind.SERVICE | Kind.CONTAINER:
                return frozenset({f"{self.kind}:{self.value}"})
            case Kind.STACK:
                return frozenset({f"stack:{self.value or stack}"})
            case Kind.LABEL:
                key, _, value = self.value.partition("=")
                return frozenset({f"label:{label_digest(key, value).hex()}"})
        return frozenset()

    def __str__(self) -> str:
        if self.kind in {Kind.NAME, Kind.PREFIX}:
            return self.value
        return f"{self.kind}:{self.value}" if self.value else str(self.kind)


@dataclass(frozen=True, slots=True)
class Rule:
    """An inbound policy rule, which lets the listed clients connect to the listed ports."""

    ports: tuple[Ports, ...]
    clients: tuple[Client, ...]

    def allows(
        self, client: Identity, address: IPAddress, protocol: str, port: int, *, stack: str = ""
    ) -> bool:
        """Return whether this rule lets a client at ``address`` reach a server in ``stack``."""
        if not any(ports.matches(protocol, port) for ports in self.ports):
            return False
        for selector in self.clients:
            if not selector.tags(stack).isdisjoint(client.tags):
                return True
            if any(address in prefix for prefix in selector.prefixes):
                return True
        return False

    def __str__(self) -> str:
        return f"{_joined(self.ports)} from {_joined(self.clients)}"


@dataclass(frozen=True, slots=True)
class OutboundRule:
    """A policy rule that lets a container reach destinations outside its overlay networks.

    Attributes:
        names: host names in lower case; ``*.example.org`` stands for all names below that one.
    """

    ports: tuple[Ports, ...]
    prefixes: tuple[IPNetwork, ...]
    names: tuple[str, ...] = ()

    def allows(
        self, address: IPAddress, protocol: str, port: int, names: Iterable[str] = ()
    ) -> bool:
        """Return whether this rule allows a connection to an address and port.

        ``names`` are the host names that the container has resolved to this address.
        """
        if not any(ports.matches(protocol, port) for ports in self.ports):
            return False
        if any(address in prefix for prefix in self.prefixes):
            return True
        return any(matches_name(pattern, name) for name in names for pattern in self.names)

    def __str__(self) -> str:
        prefixes = ("any",) if self.prefixes == ANY_ADDRESS else self.prefixes
        return f"{_joined(self.ports)} to {_joined((*self.names, *prefixes))}"


def is_host_name(name: str) -> bool:
    """Return whether a lower-case string is a valid host name for an outbound rule."""
    return bool(_HOST_NAME.fullmatch(name))


def matches_name(pattern: str, name: str) -> bool:
    """Return whether a host name matches a pattern such as ``*.example.org``."""
    return name.endswith(pattern[1:]) if pattern.startswith("*") else name == pattern


def can_be_named(address: IPAddress) -> bool:
    """Return whether an address from a DNS answer may be allowed by a host name rule.

    A domain's owner must not be able to grant access to local addresses or cloud metadata services.
    """
    if address in _NAT64:
        address = ipaddress.IPv4Address(address.packed[-4:])
    if any(address in prefix for prefix in _METADATA_SERVICES):
        return False
    local = (address.is_loopback, address.is_link_local, address.is_unspecified)
    return not (any(local) or address.is_multicast or getattr(address, "ipv4_mapped", None))


def names_in(rules: Iterable[OutboundRule]) -> frozenset[str]:
    return frozenset(name for rule in rules for name in rule.names)


def label_digest(key: str, value: str) -> bytes:
    """Return a short hash of a label, so that other nodes can match it without seeing its value."""
    return hashlib.sha256(f"{key}={value}".encode(errors="replace")).digest()[:8]


def service_identity(name: str, labels: Mapping[str, str], *more: Mapping[str, str]) -> Identity:
    """Return the policy identity of a service's tasks. ``more`` has the container labels."""
    digests: set[bytes] = set()
    for mapping in (labels, *more):
        digests.update(label_digest(key, value) for key, value in mapping.items())
    return Identity(service=name, stack=labels.get(STACK_LABEL, ""), labels=frozenset(digests))


def format_rules(rules: Iterable[Rule | OutboundRule]) -> str:
    """Format policy rules as a label value."""
    return "; ".join(map(str, rules)) or "none"


def parse_allow(text: str, label: str = ALLOW) -> tuple[Rule, ...]:
    """Parse the value of an allow label; raise InvalidArgumentError if it is invalid."""
    rules = _parse(text, label, "from", "5432 from api", _client)
    return tuple(Rule(ports, clients) for ports, clients in rules)


def parse_outbound(text: str) -> tuple[OutboundRule, ...]:
    """Parse the value of the outbound label; raise InvalidArgumentError if it is invalid."""
    rules = []
    for ports, items in _parse(text, OUTBOUND, "to", "443 to 203.0.113.0/24", _destination):
        prefixes: list[IPNetwork] = []
        names = []
        for destination in items:
            if isinstance(destination, str):
                names.append(destination)
            else:
                prefixes.extend(destination)
        rules.append(OutboundRule(ports, tuple(dict.fromkeys(prefixes)), tuple(names)))
    if len(names_in(rules)) > MAX_NAMES:
        raise InvalidArgumentError(
            f"label {OUTBOUND} has more than {MAX_NAMES} host names: use wildcards such as"
            " *.example.org"
        )
    return tuple(rules)


def mode_of(labels: Mapping[str, str]) -> Mode:
    """Return a network's policy mode. A missing or invalid value counts as ``open``."""
    value = labels.get(MODE, "")
    return Mode(value) if value in tuple(Mode) else Mode.OPEN


def only_confirms(rules: Sequence[Rule], published: Collection[Ports]) -> bool:
    """Return whether rules only open the target ports of published ports to everyone."""
    for rule in rules:
        is_public = all(client.kind is Kind.ANY for client in rule.clients)
        if not is_public or not all(ports in published for ports in rule.ports):
            return False
    return bool(rules)


def targets_of(labels: Mapping[str, str]) -> dict[str, str]:
    """Map the TARGET of each ``overswarm.allow.TARGET`` network label to its unparsed rules."""
    start = f"{ALLOW}."
    return {key.removeprefix(start): text for key, text in labels.items() if key.startswith(start)}


def parse_target(target: str) -> str | IPNetwork:
    """Parse the TARGET of an ``overswarm.allow.TARGET`` key as a container name or IP prefix."""
    if _is_address(target):
        return _prefix(target)
    if not _NAME.fullmatch(target):
        raise InvalidArgumentError(f"{target!r:.80} is neither a container name nor a prefix")
    return target


def check_network_labels(labels: Mapping[str, str]) -> None:
    """Check the policy labels of a network; raise InvalidArgumentError for an invalid one."""
    if labels.get(MODE, Mode.OPEN) not in tuple(Mode):
        raise InvalidArgumentError(
            f"label {MODE} must be open, audit or enforce, not {labels[MODE]!r:.60}"
        )
    for target, text in targets_of(labels).items():
        parse_target(target)
        parse_allow(text, f"{ALLOW}.{target}")


def check_labels(labels: Mapping[str, str], *, standalone: bool = False) -> None:
    """Raise InvalidArgumentError if a service's or container's policy labels are invalid."""
    if standalone:
        _check_container_keys(labels)
    if OUTBOUND in labels:
        parse_outbound(labels[OUTBOUND])
    rules = parse_allow(labels.get(ALLOW, "none"))
    if standalone and len(format_rules(rules).encode()) > MAX_CONTAINER_TEXT:
        raise InvalidArgumentError(
            f"label {ALLOW} of a container is limited to {MAX_CONTAINER_TEXT} bytes: set the rules"
            " with 'swarm network update --allow'"
        )
    own_stack = Client(Kind.STACK)
    if (standalone or STACK_LABEL not in labels) and any(own_stack in r.clients for r in rules):
        raise InvalidArgumentError(
            f"label {ALLOW}: 'stack' means the server's own stack, but it is in none:"
            " use stack:NAME"
        )


def is_policy_label(key: str, value: str) -> bool:
    """Return whether a label is meant as a policy setting, even if it is mistyped or misplaced."""
    return _resembles_policy_label(key, value) or _resembles_policy_label(
        *intended_label(key, value)
    )


def _resembles_policy_label(key: str, value: str) -> bool:
    family, _, rest = key.lower().partition(".")
    words = ("policy", "allow", "outbound")
    return (
        family == "overswarm"
        and bool(RULE_LIKE.search(value.strip()))
        and bool(difflib.get_close_matches(rest.partition(".")[0], words, cutoff=0.75))
    )


def _check_container_keys(labels: Mapping[str, str]) -> None:
    # Containers are checked at every start, so a stricter check would stop existing ones.
    for key, value in labels.items():
        if key not in {ALLOW, OUTBOUND} and _resembles_policy_label(key, value):
            raise InvalidArgumentError(
                f"a container has no label {key!r:.80}: services and containers have {ALLOW} and"
                f" {OUTBOUND}, networks {MODE} and {ALLOW}.NAME"
            )


def _parse(
    text: str, label: str, keyword: str, example: str, parse_item: Callable[[str], _T]
) -> list[tuple[tuple[Ports, ...], tuple[_T, ...]]]:
    if len(text) > MAX_TEXT:
        raise InvalidArgumentError(f"label {label} is longer than {MAX_TEXT} characters")
    lines = [" ".join(line.split()) for line in re.split(r"[;\n]", text) if line.strip()]
    if not lines:
        raise InvalidArgumentError(
            f"label {label} is empty: write a rule such as {example!r}, or 'none'"
        )
    if len(lines) > MAX_RULES:
        raise InvalidArgumentError(f"label {label} has more than {MAX_RULES} rules")
    if lines == ["none"]:
        return []
    rules = []
    for line in lines:
        ports, separator, items = line.partition(f" {keyword} ")
        about = f"label {label}: invalid rule {line!r:.80}"
        if not separator:
            raise InvalidArgumentError(f"{about}: rules look like {example!r}")
        try:
            rules.append((_items(ports, _ports), _items(items, parse_item)))
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"{about}: {error}") from error
    return rules


def _items(text: str, parse_item: Callable[[str], _T]) -> tuple[_T, ...]:
    items = text.split(",")
    if len(items) > MAX_ITEMS:
        raise InvalidArgumentError(f"a list has more than {MAX_ITEMS} items")
    return tuple(dict.fromkeys(parse_item(item.strip()) for item in items))


def _ports(text: str) -> Ports:
    if text in {"all", "icmp"}:
        return Ports(text)
    if match := _PORTS.fullmatch(text):
        ports = Ports(match[3] or "tcp", int(match[1]), int(match[2] or match[1]))
        if 1 <= ports.first <= ports.last <= 0xFFFF:
            return ports
    raise InvalidArgumentError(
        f"{text!r:.40} is not a port from 1 to 65535: write 80, 53/udp, 8000-8080, icmp or all"
    )


def _client(text: str) -> Client:
    if text in {Kind.ANY, Kind.STACK}:
        return Client(Kind(text))
    if _is_address(text):
        return Client(Kind.PREFIX, str(_prefix(text)))
    if _NAME.fullmatch(text):
        return Client(Kind.NAME, text)
    kind, _, value = text.partition(":")
    is_name = kind in {Kind.SERVICE, Kind.CONTAINER, Kind.STACK} and _NAME.fullmatch(value)
    is_label = kind == Kind.LABEL and value.isprintable() and re.fullmatch(r"[^ =]+=[^ ]*", value)
    if is_name or is_label:
        return Client(Kind(kind), value)
    raise InvalidArgumentError(
        f"{text!r:.60} is not a client: write a service name, stack:NAME, label:KEY=VALUE,"
        " container:NAME, a prefix or any, separated by commas"
    )


def _destination(text: str) -> tuple[IPNetwork, ...] | str:
    if text == "any":
        return ANY_ADDRESS
    if _is_address(text):
        return (_prefix(text),)
    name = text.lower().removesuffix(".")
    without_wildcard = f"x{name[1:]}" if name.startswith("*.") else name
    if text.isascii() and is_host_name(without_wildcard):
        return name
    raise InvalidArgumentError(
        f"{text!r:.60} is not a destination: write a full host name such as api.example.com or"
        " *.example.org, a prefix or any, separated by commas"
    )


def _is_address(text: str) -> bool:
    return bool(re.fullmatch(r"(\d+(\.\d+){3}|[\da-fA-F]*:[\da-fA-F:.]*)(/.*)?", text, re.ASCII))


def _prefix(text: str) -> IPNetwork:
    try:
        if "%" not in text:  # an IPv6 scope ID could contain arbitrary text
            return ipaddress.ip_network(text)
    except ValueError:
        pass
    raise InvalidArgumentError(
        f"{text!r:.60} is not an IP address, or a prefix without host bits such as 10.1.0.0/16"
    )


def _joined(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))
