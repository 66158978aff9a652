"""Encodes and decodes the records in Docker's two gossip tables: endpoints and peers.

As in libnetwork, ``endpoint_ip`` has a prefix length in a peer record and none in an endpoint
record, and a missing virtual address is the string ``<nil>``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from swarm.api.networkdb import endpoint_pb2, peer_pb2
from swarm.errors import InvalidArgumentError, WireError
from swarm.model import PortConfig, PortProtocol
from swarm.settings.addressing import parse_prefixes
from swarm.settings.balancing import Balancing
from swarm.util.ip import IPNetwork
from swarm.util.port_ranges import MAX_LISTED_PORTS, MAX_PORTS

ENDPOINT_TABLE: Final = "endpoint_table"
PEER_TABLE: Final = "overlay_peer_table"
NO_VIRTUAL_IP: Final = "<nil>"
MAX_LIST: Final = 1024  # Maximum number of aliases, named ports or port groups in one record.
# Maximum number of labels of a standalone container, so that its record fits into a packet.
MAX_LABELS: Final = 48
MAX_TEXT: Final = 1024  # Maximum length of a name, in characters.
_DISABLED_TAG: Final = b"\x48"  # field 9 as a varint
_MAC = re.compile(r"(?:[0-9a-fA-F]{2}:){5}[0-9a-fA-F]{2}")
_TASK_NAME = re.compile(r".*\.([0-9a-z]{25})")
_M = TypeVar("_M", bound=Message)


@dataclass(frozen=True, slots=True, kw_only=True)
class RestrictedPorts:
    """Ports that are published only on host addresses within one or more given prefixes."""

    prefixes: tuple[IPNetwork, ...]
    ports: tuple[PortConfig, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointRecord:
    """The names of an endpoint, and the service it belongs to.

    Attributes:
        name: the container's name, also used for reverse lookups.
        service_name: DNS name of the service; empty if there is none.
        service_id: empty if there is no service.
        virtual_ip: the service's virtual IP, without prefix length; "" if it has none.
        endpoint_ip: the endpoint's IP address, without a prefix length.
        ingress_ports: the service's published ports. Set only on the ingress network.
        aliases: additional names of the service on this network.
        task_aliases: additional names of this endpoint.
        service_disabled: whether the endpoint is draining, and so gets no new connections.
        balancing: the load-balancing settings, or None for the defaults. Docker engines neither
            write nor read this field.
        restricted_ports: ingress ports that are limited to certain host addresses. Nodes that do
            not support this field leave them closed.
        named_ports: the ports that are published as SRV records.
        starting: whether the task has DNS names but is not serving yet. If so, ``service_disabled``
            is set too.
        fallback: whether the task is not serving yet, but is used while no healthy one has its
            names. If so, ``service_disabled`` is set too.
        portless: a digest of the task's spec if the task listens on no port; otherwise empty.
            Docker engines always leave it empty.
        task_id: set only if the name does not show it. Read it with :func:`task_id_of`.
    """

    name: str
    service_name: str = ""
    service_id: str = ""
    virtual_ip: str = ""
    endpoint_ip: str
    ingress_ports: tuple[PortConfig, ...] = ()
    aliases: tuple[str, ...] = ()
    task_aliases: tuple[str, ...] = ()
    service_disabled: bool = False
    balancing: Balancing | None = None
    restricted_ports: tuple[RestrictedPorts, ...] = ()
    named_ports: tuple[PortConfig, ...] = ()
    starting: bool = False
    fallback: bool = False
    portless: str = ""
    task_id: str = ""

    def encode(self) -> bytes:
        """Encode the record. That of a mere fallback is concealed in a plain container's record.

        Docker engines enable a disabled backend when they receive it in a bulk sync.
        """
        message = self._message()
        if self.fallback and not self.starting:
            message = endpoint_pb2.EndpointRecord(
                name=self.name,
                virtual_ip=NO_VIRTUAL_IP,
                endpoint_ip=self.endpoint_ip,
                concealed=message,
            )
            message.concealed.ClearField("name")
            message.concealed.ClearField("endpoint_ip")
        return message.SerializeToString(deterministic=True)

    def _message(self) -> endpoint_pb2.EndpointRecord:
        balancing = None
        if self.balancing is not None:
            balancing = endpoint_pb2.Balancing(
                weight=self.balancing.weight,
                sticky=self.balancing.sticky,
                prefer_local=self.balancing.prefer_local,
            )
        count = len(self.ingress_ports) + sum(len(group.ports) for group in self.restricted_ports)
        merge = count > MAX_LISTED_PORTS
        restricted_ports = [
            endpoint_pb2.RestrictedPorts(
                prefixes=map(str, group.prefixes), ports=_port_messages(group.ports, merge=merge)
            )
            for group in self.restricted_ports
        ]
        return endpoint_pb2.EndpointRecord(
            name=self.name,
            service_name=self.service_name,
            service_id=self.service_id,
            virtual_ip=self.virtual_ip or NO_VIRTUAL_IP,
            endpoint_ip=self.endpoint_ip,
            ingress_ports=_port_messages(self.ingress_ports, merge=merge),
            restricted_ports=restricted_ports,
            named_ports=map(_port_message, self.named_ports),
            starting=self.starting,
            fallback=self.fallback,
            portless=self.portless,
            task_id=self.task_id,
            aliases=self.aliases,
            task_aliases=self.task_aliases,
            service_disabled=self.service_disabled,
            balancing=balancing,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Owner:
    """The service or standalone container that owns an address, as used by network policies.

    Attributes:
        service_id: set only for a task, whose identity and rules come from the managers. The other
            fields are then empty.
        container: the name of a standalone container.
        labels: the digests of its labels.
        allow: its own rules; empty if it has none.
    """

    service_id: str = ""
    container: str = ""
    labels: tuple[bytes, ...] = ()
    allow: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerRecord:
    """Maps an endpoint's IP and MAC addresses to the VXLAN tunnel address of its host.

    Attributes:
        endpoint_ip: the endpoint's IP address, with its prefix length.
        tunnel_endpoint_ip: data path address of the endpoint's host.
        owner: the service or container that owns the address. Docker engines omit it.
        esp_in_udp: whether the host encapsulates ESP in UDP for peers that also set this flag.
        mtu_limit: the largest MTU that the host can carry on a bridged network; 0 if unknown.
    """

    endpoint_ip: str
    endpoint_mac: str
    tunnel_endpoint_ip: str
    owner: Owner | None = None
    esp_in_udp: bool = False
    mtu_limit: int = 0

    def encode(self) -> bytes:
        owner = None
        if self.owner is not None:
            owner = peer_pb2.Owner(
                service_id=self.owner.service_id,
                container=self.owner.container,
                label_digests=self.owner.labels,
                allow=self.owner.allow,
            )
        return peer_pb2.PeerRecord(
            endpoint_ip=self.endpoint_ip,
            endpoint_mac=self.endpoint_mac,
            tunnel_endpoint_ip=self.tunnel_endpoint_ip,
            esp_in_udp=self.esp_in_udp,
            mtu_limit=self.mtu_limit,
            owner=owner,
        ).SerializeToString(deterministic=True)


def task_id_in(name: str) -> str:
    """Return the task ID in a name of the form ``SERVICE.SLOT.TASK``, or "" for other names."""
    match = _TASK_NAME.fullmatch(name)
    return match[1] if match else ""


def task_id_of(record: EndpointRecord) -> str:
    """Return the ID of an endpoint's task, or "" if it has none or its node does not say."""
    return (record.task_id or task_id_in(record.name)) if record.service_id else ""


def decode_endpoint_untrusted(value: bytes) -> EndpointRecord:
    """Decode and validate an entry of the endpoint table.

    Raises:
        WireError: it is malformed, exceeds a limit, or has no name or address.
    """
    outer = parse_untrusted(endpoint_pb2.EndpointRecord, value)
    message = outer.concealed if outer.HasField("concealed") else outer
    ports = list(message.ingress_ports)
    for group in message.restricted_ports:
        ports += group.ports
    if sum(1 + port.following for port in ports) > MAX_PORTS:
        raise WireError(f"endpoint record has more than {MAX_PORTS} published ports")
    lists = (message.restricted_ports, message.named_ports, message.aliases, message.task_aliases)
    if any(len(items) > MAX_LIST for items in lists):
        raise WireError(f"endpoint record lists more than {MAX_LIST} aliases or ports")
    if not outer.name:
        raise WireError("endpoint record has no name")
    return EndpointRecord(
        name=_text(outer.name),
        service_name=_text(message.service_name),
        service_id=_text(message.service_id),
        virtual_ip=_address(message.virtual_ip) or "",
        endpoint_ip=_required_address(outer.endpoint_ip),
        ingress_ports=_ports(message.ingress_ports),
        aliases=tuple(_text(alias) for alias in message.aliases),
        task_aliases=tuple(_text(alias) for alias in message.task_aliases),
        service_disabled=message.service_disabled or message.starting or message.fallback,
        restricted_ports=tuple(map(_restricted_ports, message.restricted_ports)),
        named_ports=tuple(map(_port, message.named_ports)),
        starting=message.starting,
        fallback=message.fallback,
        portless=_text(message.portless),
        task_id=_text(message.task_id),
        balancing=_balancing(message.balancing) if message.HasField("balancing") else None,
    )


def decode_peer_untrusted(value: bytes) -> PeerRecord:
    """Decode and validate an entry of the overlay peer table.

    Raises:
        WireError: it is malformed, or one of its addresses is.
    """
    message = parse_untrusted(peer_pb2.PeerRecord, value)
    if "/" not in message.endpoint_ip or "%" in message.endpoint_ip:
        raise WireError("endpoint address of a peer record has no prefix length, or a scope")
    try:
        interface = ipaddress.ip_interface(_text(message.endpoint_ip))
    except ValueError as error:
        raise WireError("endpoint address of a peer record is malformed") from error
    if not _MAC.fullmatch(message.endpoint_mac):
        raise WireError("MAC address of a peer record is malformed")
    return PeerRecord(
        endpoint_ip=str(interface),
        endpoint_mac=message.endpoint_mac.lower(),
        tunnel_endpoint_ip=_required_address(message.tunnel_endpoint_ip),
        owner=_owner(message.owner) if message.HasField("owner") else None,
        esp_in_udp=message.esp_in_udp,
        mtu_limit=message.mtu_limit,
    )


def is_draining(table: str, value: bytes) -> bool:
    """Return whether a table entry is a draining endpoint, which accepts no new connections.

    Such an entry must be sent as an update. Docker 28 and earlier re-enable the backend if it
    arrives as a create event, and ignore all other updates. Newer engines ignore the event type.
    """
    if table != ENDPOINT_TABLE or _DISABLED_TAG not in value:
        return False
    try:
        return decode_endpoint_untrusted(value).service_disabled and not is_concealed(table, value)
    except WireError:
        return False


def is_concealed(table: str, value: bytes) -> bool:
    """Return whether a table entry is a task that Docker engines take for a plain container."""
    if table != ENDPOINT_TABLE:
        return False
    try:
        return parse_untrusted(endpoint_pb2.EndpointRecord, value).HasField("concealed")
    except WireError:
        return False


def differs_only_in_portless(table: str, old: bytes, new: bytes) -> bool:
    """Return whether two table entries are endpoints that are the same except for ``portless``."""
    if table != ENDPOINT_TABLE:
        return False
    try:
        before = parse_untrusted(endpoint_pb2.EndpointRecord, old)
        after = parse_untrusted(endpoint_pb2.EndpointRecord, new)
    except WireError:
        return False
    before.portless = after.portless
    return before == after


def parse_untrusted(kind: type[_M], value: bytes) -> _M:
    """Decode a protobuf message; raise WireError if it is malformed."""
    message = kind()
    try:
        message.ParseFromString(value)
    except DecodeError as error:
        raise WireError(f"{kind.DESCRIPTOR.name} is malformed") from error
    return message


def _owner(message: peer_pb2.Owner) -> Owner:
    if len(message.label_digests) > MAX_LABELS:
        raise WireError(f"peer record lists more than {MAX_LABELS} labels")
    return Owner(
        service_id=_text(message.service_id),
        container=_text(message.container),
        labels=tuple(message.label_digests),
        allow=_text(message.allow),
    )


def _balancing(message: endpoint_pb2.Balancing) -> Balancing:
    return Balancing(
        weight=max(message.weight, 1), sticky=message.sticky, prefer_local=message.prefer_local
    )


def _restricted_ports(message: endpoint_pb2.RestrictedPorts) -> RestrictedPorts:
    try:
        prefixes = parse_prefixes(_text(",".join(message.prefixes)))
    except InvalidArgumentError as error:
        raise WireError(f"prefix of an endpoint record is malformed: {error}") from error
    return RestrictedPorts(prefixes=prefixes, ports=_ports(message.ports))


def _port_messages(ports: Iterable[PortConfig], *, merge: bool) -> list[endpoint_pb2.PortConfig]:
    """Encode ports. With ``merge``, consecutive ones share a message."""
    messages: list[endpoint_pb2.PortConfig] = []
    successor = None
    for port in ports:
        if merge and (port.name, port.protocol, port.target_port, port.published_port) == successor:
            messages[-1].following += 1
        else:
            messages.append(_port_message(port))
        successor = (port.name, port.protocol, port.target_port + 1, port.published_port + 1)
    return messages


def _ports(messages: Iterable[endpoint_pb2.PortConfig]) -> tuple[PortConfig, ...]:
    ports: list[PortConfig] = []
    for message in messages:
        ports.append(_port(message))
        if message.following:
            ports += _ports_after(ports[-1], message.following)
    return tuple(ports)


@lru_cache(maxsize=8)
def _ports_after(first: PortConfig, count: int) -> tuple[PortConfig, ...]:
    """Expand a range of ports. The cache lets the records of a service share the result."""
    target = first.target_port
    published = first.published_port
    if max(target, published) + count > 0xFFFF:
        raise WireError("port range of an endpoint record is malformed")
    return tuple(
        replace(first, target_port=target + step, published_port=published + step)
        for step in range(1, count + 1)
    )


def _port_message(port: PortConfig) -> endpoint_pb2.PortConfig:
    return endpoint_pb2.PortConfig(
        name=port.name,
        protocol=endpoint_pb2.PortConfig.Protocol.Name(port.protocol),  # type: ignore[arg-type]
        target_port=port.target_port,
        published_port=port.published_port,
    )


def _port(port: endpoint_pb2.PortConfig) -> PortConfig:
    if max(port.target_port, port.published_port) > 0xFFFF or port.protocol > PortProtocol.SCTP:
        raise WireError("port of an endpoint record is malformed")
    return PortConfig(
        name=_text(port.name),
        protocol=PortProtocol(port.protocol),
        target_port=port.target_port,
        published_port=port.published_port,
    )


def _text(value: str) -> str:
    if len(value) > MAX_TEXT:
        raise WireError(f"text in a record has more than {MAX_TEXT} characters")
    return value


def _address(value: str) -> str | None:
    if "%" in value:  # a scope means nothing to other nodes, and nftables rejects it
        return None
    try:
        return str(ipaddress.ip_address(value))
    except ValueError:
        return None


def _required_address(value: str) -> str:
    address = _address(value)
    if address is None:
        raise WireError("address in a record is malformed")
    return address
