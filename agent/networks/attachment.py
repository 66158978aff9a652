"""Data types for a request to attach a container, and for the resulting endpoint."""

from __future__ import annotations

import hashlib
import ipaddress
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final

from agent.dataplane import LocalEndpoint, OverlayNetwork
from agent.dns.names import ENGINE_NETWORKS, Links, fold
from agent.ports.hostports import HostPort
from swarm.errors import ConflictError, InvalidArgumentError
from swarm.model import NetworkAttachment, PortConfig, PortProtocol, PublishMode, Task
from swarm.settings import addressing
from swarm.util.ip import IPAddress, parse_interface

MAX_ALIASES: Final = 1000
"""Maximum number of a container's aliases on one network. They must fit into one gossip entry."""
MAX_LINKS: Final = 1024
"""Maximum number of a container's links on one network."""
MAX_INTERFACES: Final = 256
MAX_NAME: Final = 253
"""Maximum length of a DNS name, in characters."""

INGRESS_INTERFACE: Final = "ingress0"
"""The ingress interface of a task that has other overlay networks.

The agent adds it to the namespace itself. An engine would put its address into ``/etc/hosts``,
where programs look up the address that they advertise to their peers.
"""


class NetnsOwner(StrEnum):
    """The kind of program that created an endpoint's network namespace."""

    AGENT = auto()
    DOCKER = auto()
    """A Docker engine, which chooses the endpoint's id and moves the interface itself."""
    OTHER = auto()
    """A runtime that calls the CNI plugin, or a user of ``swarm process attach``."""

    @property
    def is_foreign(self) -> bool:
        return self is not NetnsOwner.AGENT


class Stage(StrEnum):
    """The lifecycle stage of a service task's endpoint."""

    STARTING = "starting"
    """The task is connected but not listening yet, so it is at most a fallback."""
    SERVING = "serving"
    DRAINING = "draining"
    """The task keeps its existing connections, but new ones go to other backends."""


class Exposure(Enum):
    """How much this node announces about one of its endpoints. It is not saved."""

    NONE = auto()
    LOCATION = auto()
    """Only where the endpoint is, so that other nodes can send packets to it."""
    DRAINING = auto()
    """Also its names, but it gets no new connections as a backend, whatever its stage."""
    FULL = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceConfig:
    """The service that an endpoint is a backend of.

    Attributes:
        service_id: empty for a task without a service.
        service_name: its DNS name on the network.
        virtual_ips: its addresses on this network, without prefix length. Empty: DNS round robin.
        aliases: further DNS names of the service on this network.
        ports: published in ingress mode, as ``[PREFIXES:]PUBLISHED:TARGET/PROTOCOL``; on the
            ingress network only.
        stage: this backend's lifecycle stage.
        weight: its share of new connections.
        sticky: a client's connections all go to the same backend.
        prefer_local: prefer backends on the client's own node.
        ipv4_ports: the targets on which the command listens only on IPv4, as ``PORT/PROTOCOL``.
            Its IPv6 address is not a backend for their published ports.
        slot: the number of the task's slot; 0 if it has none.
        early: the task's names are announced while it is starting: it is healthy, or its service
            asks for that.
        fallback: while the task is starting, it is used if no healthy task has its names.
        named_ports: for SRV records, as ``NAME:PORT/PROTOCOL``.
        portless: a digest of the task's spec if the task listens on no port; otherwise empty.
        may_route: the task can change its routes and firewall.
        outbound_interface: the name of its outbound interface, if that is not ``gw0``.
        bypasses_engine: the agent has added this endpoint to a container of an engine.
    """

    service_id: str = ""
    service_name: str = ""
    virtual_ips: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()
    stage: Stage = Stage.STARTING
    weight: int = 1
    sticky: bool = False
    prefer_local: bool = False
    ipv4_ports: tuple[str, ...] = ()
    slot: int = 0
    early: bool = False
    fallback: bool = False
    named_ports: tuple[str, ...] = ()
    portless: str = ""
    may_route: bool = False
    outbound_interface: str = ""
    bypasses_engine: bool = False

    @property
    def ipv6_ports(self) -> tuple[str, ...]:
        """The ``ports`` for which the task's IPv6 address is a backend."""
        excluded = set(self.ipv4_ports)
        return tuple(port for port in self.ports if port.rpartition(":")[2] not in excluded)


def names_of_task(task: Task, assigned: NetworkAttachment) -> ServiceConfig:
    """Return the settings that determine a task's DNS names on one of its networks."""
    is_ingress = assigned.network.spec.ingress
    labels = {} if is_ingress else task.service_annotations.labels
    names = addressing.parse_lenient(labels)
    return ServiceConfig(
        service_id=task.service_id,
        service_name=task.service_annotations.name,
        aliases=assigned.aliases,
        slot=0 if is_ingress else task.slot,
        early=names.early,
        fallback=addressing.has_fallback(labels),
        named_ports=tuple(
            f"{name}:{number}/{protocol}" for (name, protocol), number in names.named_ports.items()
        ),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class AttachRequest:
    """A request to connect a container to a network.

    Attributes:
        target: name, id or id prefix of the network.
        container_id: 64 hex digits.
        container_name: its DNS name.
        netns: path of its network namespace.
        interface: name inside the namespace. Empty: the first free one of eth0, eth1, ...
        ipv4: the address to allocate. Empty: any.
        ipv6: the IPv6 address to allocate. Empty: any.
        aliases: further DNS names of the container.
        mac: the interface's MAC. Empty: derived from its address.
        endpoint_id: 64 hex digits. Empty: a new id.
        outbound: the container may get its default route through this network. False if it has one
            already.
        is_overflow: that route stands in for Docker's gateway bridge, which is nearly full.
        upstreams: name servers for names outside the cluster. Empty: those of the host.
        publish: ports of this host that lead to the container, as ``PUBLISHED:TARGET/PROTOCOL``.
            They are published with the endpoint that has the container's default route.
        service: set if the container belongs to a service task.
        labels: a standalone container's labels, for network policies, or None until its engine
            reports them. For a task, only the outbound rules that its service had when the task was
            created.

    Raises:
        InvalidArgumentError: a value is not valid.
    """

    target: str
    container_id: str
    container_name: str
    netns: str
    interface: str = ""
    ipv4: str = ""
    ipv6: str = ""
    mac: str = ""
    aliases: tuple[str, ...] = ()
    owner: NetnsOwner = NetnsOwner.AGENT
    endpoint_id: str = ""
    outbound: bool = True
    is_overflow: bool = False
    upstreams: tuple[str, ...] = ()
    publish: tuple[str, ...] = ()
    service: ServiceConfig | None = None
    labels: Mapping[str, str] | None = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not self.target:
            raise InvalidArgumentError("no network was specified")
        if len(self.aliases) > MAX_ALIASES:
            raise InvalidArgumentError(f"there are more than {MAX_ALIASES} aliases")
        if len("".join(self.aliases).encode(errors="replace")) > MAX_ALIASES * MAX_NAME:
            raise InvalidArgumentError("the aliases are too long: use fewer of them")
        for name in (self.container_name, *self.aliases):
            if not 0 < len(name) <= MAX_NAME:
                raise InvalidArgumentError(
                    f"names and aliases must have 1 to {MAX_NAME} characters"
                )
        for text, kind in ((self.ipv4, ipaddress.IPv4Address), (self.ipv6, ipaddress.IPv6Address)):
            try:
                if text:
                    kind(text)
            except ValueError as error:
                raise InvalidArgumentError(str(error)) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """An endpoint: one container on one network of this node.

    Attributes:
        endpoint_id: 64 hex digits; also the key of its gossip records.
        attachment_id: id of the task in the managers' store.
        network_id: its network.
        target: the network as the caller named it.
        container_id: see :class:`AttachRequest`, as for all fields that are not described here.
        mac: lower-case colon form.
        addresses: CIDR form, IPv4 first.
        order: increases with every attach; a container's first endpoint has the default route.
        priority: Docker's ``gw-priority``; names on a network with a higher one take precedence.
        default_route: the container reaches the outside through this endpoint.
        published: the ports that are published, with the numbers they got.
        waiting: the engine has not moved the interface into the container yet, or is taking it
            back. It is not announced meanwhile.
        links: (alias, name) pairs that only this container resolves, or None until its engine has
            reported them.
        link_aliases: the aliases of the container's links on all networks, also the engine's own.
        user_sysctls: see :class:`~agent.dataplane.model.LocalEndpoint`.
    """

    endpoint_id: str
    attachment_id: str
    network_id: str
    target: str
    container_id: str
    container_name: str
    netns: str
    interface: str
    mac: str
    addresses: tuple[str, ...]
    aliases: tuple[str, ...] = ()
    order: int = 0
    priority: int = 0
    owner: NetnsOwner = NetnsOwner.AGENT
    default_route: bool = False
    is_overflow: bool = False
    upstreams: tuple[str, ...] = ()
    published: tuple[str, ...] = ()
    service: ServiceConfig | None = None
    waiting: bool = False
    labels: Mapping[str, str] | None = field(default_factory=dict)
    links: tuple[tuple[str, str], ...] | None = ()
    link_aliases: tuple[str, ...] = ()
    user_sysctls: tuple[str, ...] = ()

    @property
    def is_identified(self) -> bool:
        """False while the container's ID and name are placeholders, which nobody may see."""
        return self.labels is not None

    @property
    def shown_id(self) -> str:
        """The container's ID, or "" while it is unknown."""
        return self.container_id if self.is_identified else ""

    @property
    def shown_name(self) -> str:
        """The container's name, or "" while it is unknown."""
        return self.container_name if self.is_identified else ""

    @property
    def bypasses_engine(self) -> bool:
        """Whether the container's engine does not know this endpoint."""
        return self.service is not None and self.service.bypasses_engine

    @property
    def sandbox(self) -> str:
        """Identifies the network namespace, even if the path to Docker's root directory changes."""
        return self.netns.rpartition("/")[2] if self.owner is NetnsOwner.DOCKER else self.netns

    @property
    def ips(self) -> list[IPAddress]:
        """The addresses without prefix length."""
        return [parse_interface(address).ip for address in self.addresses]

    @property
    def names(self) -> frozenset[str]:
        """The names by which a network's options can refer to the container, in lower case."""
        service = self.service or ServiceConfig()
        own = (self.shown_name, self.shown_id[:12], *self.aliases)
        names = (*own, service.service_name, *service.aliases)
        return frozenset(name.lower() for name in names if name)

    def local_endpoint(self) -> LocalEndpoint:
        """Return the endpoint for the data plane."""
        service = self.service or ServiceConfig()
        return LocalEndpoint(
            id=self.endpoint_id,
            network_id=self.network_id,
            container=self.container_name,
            netns="" if self.waiting else self.netns,
            ifname=self.interface,
            mac=self.mac,
            addresses=tuple(map(ipaddress.ip_interface, self.addresses)),
            default_route=self.default_route and not self.waiting,
            yields_route=self.is_overflow,
            mesh_protocols=frozenset(port.rpartition("/")[2] for port in service.ports),
            may_route=service.may_route,
            outbound_ifname=service.outbound_interface,
            names=self.names,
            user_sysctls=frozenset(self.user_sysctls),
        )


def new_attachment(
    request: AttachRequest,
    task_id: str,
    addresses: tuple[str, ...],
    network: OverlayNetwork,
    others: Sequence[Attachment],
) -> Attachment:
    """Build the endpoint for a request. ``others`` are the container's existing endpoints.

    Raises:
        ConflictError: one of them is on the same network, or no interface name is free.
    """
    if any(other.network_id == network.id for other in others):
        raise ConflictError(
            f"container {request.container_name} is already on network {request.target}"
        )
    interfaces = {other.interface for other in others}
    names = (f"eth{index}" for index in range(MAX_INTERFACES))
    free = (name for name in names if name not in interfaces)
    interface = request.interface or next(free, "")
    if not interface:
        raise ConflictError(
            f"container {request.container_name} already has {MAX_INTERFACES} interfaces: "
            "detach it from a network first"
        )
    has_route = not request.outbound or any(other.default_route for other in others)
    return Attachment(
        endpoint_id=request.endpoint_id or secrets.token_hex(32),
        attachment_id=task_id,
        network_id=network.id,
        target=request.target,
        container_id=request.container_id,
        container_name=request.container_name,
        netns=request.netns,
        interface=interface,
        mac=request.mac or mac_of(addresses[0]),
        addresses=addresses,
        aliases=request.aliases,
        order=max([time.time_ns(), *(other.order + 1 for other in others)]),
        owner=request.owner,
        default_route=not has_route and not network.internal,
        is_overflow=request.is_overflow,
        upstreams=request.upstreams,
        service=request.service,
        labels=request.labels,
        waiting=request.owner is NetnsOwner.DOCKER,
        links=None if request.owner is NetnsOwner.DOCKER and request.service is None else (),
    )


def service_id_of(attachments: Iterable[Attachment]) -> str:
    """Return the ID of the service to which a container's endpoints belong, or ""."""
    return next((own.service.service_id for own in attachments if own.service), "")


def links_of(attachments: Iterable[Attachment]) -> Links:
    """Return the links of a container's endpoints, for its DNS server."""
    links = {}
    aliases: set[str] = set()
    for attachment in attachments:
        aliases.update(map(fold, attachment.link_aliases))
        for alias, name in attachment.links or ():
            links[attachment.network_id, fold(alias)] = fold(name)
    for alias in aliases - {alias for _, alias in links}:
        links[ENGINE_NETWORKS, alias] = ""
    return links


def mac_of(address: str) -> str:
    """Return the MAC of an endpoint: 02:42 and its IPv4 address, or a hash of its IPv6 address.

    Source: libnetwork ``netutils``; a container keeps its MAC as long as its address.
    """
    ip = parse_interface(address).ip
    raw = ip.packed if ip.version == 4 else hashlib.sha256(ip.packed).digest()[:4]
    return ":".join(f"{byte:02x}" for byte in (0x02, 0x42, *raw))


def port_config(text: str, mode: PublishMode) -> PortConfig:
    """Parse a port mapping of the form ``PUBLISHED:TARGET/PROTOCOL``."""
    port = HostPort.parse(text)
    return PortConfig(
        protocol=PortProtocol[port.protocol.upper()],
        target_port=port.target,
        published_port=port.published,
        publish_mode=mode,
    )
