"""Diagnostic queries to a node, and their answers. ``diagnostics.proto`` documents the fields.

Answers come from other nodes. Pass their text through :func:`swarmctl.text.printable` before
printing it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from swarm.reports.flows import FlowFacts, FlowsQuestion, RecordingFacts
from swarm.reports.overlaps import SubnetOverlap
from swarm.reports.packets import ReplyFacts, SendQuestion, WatchFacts, WatchQuestion
from swarm.reports.problems import Problem
from swarm.reports.stalls import Stall
from swarm.reports.stats import StatsQuestion, TaskStats
from swarm.reports.traffic import TrafficFacts, TrafficQuestion
from swarm.reports.volumes import (
    ProjectVolume,
    ProjectVolumesQuestion,
    RemainingVolume,
    VolumeRemoval,
)

MAX_ANNOUNCEMENTS: Final = 10_000
"""Maximum number of endpoints in the answer to an AnnouncementsQuestion."""

MAX_SURVEYED: Final = 200
"""Maximum number of tasks in the answer to a SurveyQuestion."""

MAX_LISTENERS: Final = 100
"""Maximum number of listeners that are reported for one container."""

MAX_SURVEYED_PORTS: Final = 8
"""Maximum number of published ports that a survey lists for one task."""

INGRESS_MODE: Final = "ingress"
"""The value of ``PolicyFacts.mode`` for an address on the ingress network.

If ``outbound`` is also set, the connection is refused.
"""

FAST_PATH_DISABLED: Final = "the daemon's option fast-path is false"
"""The reason in :attr:`NodeFacts.fast_path` when the operator has disabled the fast path."""

# Questions


@dataclass(frozen=True, slots=True, kw_only=True)
class FindQuestion:
    references: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class PathQuestion:
    endpoint_id: str = ""
    address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyQuestion:
    endpoint_id: str = ""
    address: str = ""
    port: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeQuestion:
    vteps: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    protocol: str = ""
    host: str = ""
    port: int = 0
    full_size: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectQuestion:
    endpoint_id: str = ""
    targets: tuple[Target, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeQuestion:
    lists_routes: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class StallsQuestion:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusQuestion:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class HostAddress:
    node_id: str = ""
    network_id: str = ""
    address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostsQuestion:
    hosts: tuple[HostAddress, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryQuestion:
    paths: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()
    compose_project: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ForeignQuestion:
    endpoint_ids: tuple[str, ...] = ()
    address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class AnnouncementsQuestion:
    remote: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SurveyQuestion:
    task_ids: tuple[str, ...] = ()
    service: str = ""
    node_addresses: tuple[str, ...] = ()
    skips_lookups: bool = False
    tests_gateway: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerAddress:
    network_id: str = ""
    address: str = ""
    protocol: str = ""
    port: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientsQuestion:
    servers: tuple[ServerAddress, ...] = ()
    preferred: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class HostChecksQuestion:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    find: FindQuestion | None = None
    path: PathQuestion | None = None
    probe: ProbeQuestion | None = None
    connect: ConnectQuestion | None = None
    node: NodeQuestion | None = None
    status: StatusQuestion | None = None
    flows: FlowsQuestion | None = None
    policy: PolicyQuestion | None = None
    hosts: HostsQuestion | None = None
    stalls: StallsQuestion | None = None
    announcements: AnnouncementsQuestion | None = None
    project_volumes: ProjectVolumesQuestion | None = None
    volume_removal: VolumeRemoval | None = None
    inventory: InventoryQuestion | None = None
    foreign: ForeignQuestion | None = None
    survey: SurveyQuestion | None = None
    clients: ClientsQuestion | None = None
    watch: WatchQuestion | None = None
    send: SendQuestion | None = None
    host_checks: HostChecksQuestion | None = None
    stats: StatsQuestion | None = None
    traffic: TrafficQuestion | None = None


# Answers


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerFacts:
    protocol: str = ""
    address: str = ""
    port: int = 0
    process: str = ""
    waiting: int = 0
    interface: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointFacts:
    reference: str = ""
    endpoint_id: str = ""
    container_id: str = ""
    container: str = ""
    state: str = ""
    network_id: str = ""
    network: str = ""
    addresses: tuple[str, ...] = ()
    mac: str = ""
    vtep: str = ""
    service: str = ""
    virtual_ips: tuple[str, ...] = ()
    remote: bool = False
    interface: str = ""
    listeners: tuple[ListenerFacts, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DifferenceFacts:
    kind: str = ""
    text: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyFacts:
    mode: str = ""
    outbound: bool = False
    client: str = ""
    server: str = ""
    is_service: bool = False
    rules: tuple[str, ...] = ()
    rule: str = ""
    ping: bool = False
    refuses_peers: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyFacts:
    spi: int = 0
    outbound: bool = False
    fingerprint: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryFacts:
    kind: str = ""
    routed: bool = False
    target: str = ""
    wanted: str = ""
    holder: str = ""
    scope: str = ""
    receivers: int = 0
    nodes: int = 0
    rate: int = 0
    dropped: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PathFacts:
    mtu: int = 0
    vtep: str = ""
    mac: str = ""
    encrypted: bool = False
    differences: tuple[DifferenceFacts, ...] = ()
    keys: tuple[KeyFacts, ...] = ()
    delivery: DeliveryFacts | None = None
    bridged: bool = False


class ForeignKind(StrEnum):
    """The values of :attr:`ForeignUse.kind`."""

    ADDRESS = "address"
    LINK = "link"
    ROUTE = "route"
    SOURCE = "source"
    SUSPECT = "suspect"


@dataclass(frozen=True, slots=True, kw_only=True)
class ForeignUse:
    kind: str = ""
    container: str = ""
    own_address: str = ""
    target: str = ""
    interface: str = ""
    via: str = ""
    gateway: str = ""
    via_service: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ForeignFacts:
    network_id: str = ""
    network: str = ""
    bridged: bool = False
    subnets: tuple[str, ...] = ()
    options: Mapping[str, str] = field(default_factory=dict, hash=False)
    router_settings: tuple[str, ...] = ()
    uses: tuple[ForeignUse, ...] = ()
    dropped: int = 0
    macs_dropped: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeFacts:
    vtep: str = ""
    answered: bool = False
    mtu: int = 0
    checksum_offload: bool = False
    changed: bool = False
    device_mtu: int = 0
    heard: bool = False
    drops: tuple[str, ...] = ()
    encryption: str = ""
    encrypted_loss: str = ""
    avoided: bool = False
    encrypted_avoided: bool = False
    port: int = 0
    rejected_senders: tuple[str, ...] = ()
    private_address: str = ""
    counted: int = 0
    lost: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionFacts:
    error: str = ""
    milliseconds: float = 0.0
    addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFacts:
    path: str = ""
    free: int = 0
    size: int = 0
    free_inodes: int = 0
    inodes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFacts:
    hostname: str = ""
    version: str = ""
    kernel: str = ""
    time: int | None = None
    error: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    certificate_expiry: int | None = None
    disk_free: int = 0
    disk_size: int = 0
    engine_disks: tuple[DiskFacts, ...] = ()
    problems: tuple[Problem, ...] = ()
    gossip_health: int = 0
    gossip_keys: tuple[str, ...] = ()
    gossip_missing: tuple[str, ...] = ()
    path_mtu: int = 0
    software_checksums: bool = False
    drift: int = 0
    fast_path: str = ""
    fast_path_problem: Problem | None = None
    status_problem: Problem | None = None
    engine_problem: Problem | None = None
    data_path_port: int = 0
    overlaps: tuple[SubnetOverlap, ...] = ()
    routes: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    name_servers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerFacts:
    id: str = ""
    name: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerFacts:
    vtep: str = ""
    silent: bool = False
    received_bytes: int = 0
    encryption: str = ""
    encrypted_silent: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusFacts:
    containers: tuple[ContainerFacts, ...] = ()
    peers: tuple[PeerFacts, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeFacts:
    name: str = ""
    mountpoint: str = ""
    writers: tuple[str, ...] = ()
    driver: str = ""
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    is_empty: bool = False
    stack: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryFacts:
    volumes: tuple[VolumeFacts, ...] = ()
    listeners: tuple[ListenerFacts, ...] = ()
    volumes_error: str = ""
    filled_paths: tuple[str, ...] = ()
    empty_paths: tuple[str, ...] = ()
    compose_services: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class AnnouncementFacts:
    network_id: str = ""
    name: str = ""
    service: str = ""
    address: str = ""
    is_backend: bool = False
    is_local: bool = False
    vtep: str = ""
    has_ended: bool = False


class BackendState(StrEnum):
    """The values of :attr:`TaskEndpointFacts.state`."""

    SERVING = "serving"
    PORTLESS = "portless"
    STARTING = "starting"
    WITHDRAWN = "withdrawn"


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskEndpointFacts:
    endpoint: EndpointFacts = EndpointFacts()
    is_ingress: bool = False
    state: str = ""
    lacks_ipv6: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedPortFacts:
    protocol: str = ""
    published: int = 0
    target: int = 0
    in_mesh: bool = False
    clients: str = ""
    prefixes: tuple[str, ...] = ()


class WayOut(StrEnum):
    """The values of :attr:`TaskFacts.way_out`."""

    NOT_WANTED = ""
    OPEN = "open"
    NO_ROUTE = "no-route"
    OWN_ROUTE = "own-route"
    RESTRICTED = "restricted"
    # Compatibility with 0.13: its agents send this in place of OPEN from a host without a route.
    HOST_HAS_NONE = "host-has-none"


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueFacts:
    protocol: str = ""
    port: int = 0
    length: int = 0
    connections: tuple[int, ...] = ()
    taken: int = 0
    has_losses: bool = False
    cpu_milliseconds: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskFacts:
    id: str = ""
    name: str = ""
    service_id: str = ""
    service: str = ""
    container_id: str = ""
    error: str = ""
    endpoints: tuple[TaskEndpointFacts, ...] = ()
    missing_networks: tuple[str, ...] = ()
    ports: tuple[PublishedPortFacts, ...] = ()
    port_count: int = 0
    listeners: tuple[ListenerFacts, ...] = ()
    is_on_host: bool = False
    is_paused: bool = False
    stopped_servers: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    may_route: bool = False
    lookup: ConnectionFacts | None = None
    has_own_resolver: bool = False
    name_servers: tuple[str, ...] = ()
    way_out: str = ""
    outside_address: str = ""
    spec_digest: str = ""
    queues: tuple[QueueFacts, ...] = ()
    leaves_through_host: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DefaultRouteFacts:
    interface: str = ""
    gateway: str = ""
    gateway_state: str = ""
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SurveyFacts:
    tasks: tuple[TaskFacts, ...] = ()
    task_count: int = 0
    addresses: tuple[str, ...] = ()
    ingress_id: str = ""
    contested_ports: tuple[str, ...] = ()
    default_route: DefaultRouteFacts | None = None
    has_endpoints: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientFacts:
    endpoint: EndpointFacts | None = None
    is_refused: bool = False
    has_policy: bool = False
    is_backend: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCheck:
    name: str = ""
    status: str = ""
    text: str = ""
    fault: str = ""
    fix: str = ""
    is_note: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    endpoints: tuple[EndpointFacts, ...] = ()
    path: PathFacts | None = None
    probes: tuple[ProbeFacts, ...] = ()
    connections: tuple[ConnectionFacts, ...] = ()
    node: NodeFacts | None = None
    status: StatusFacts | None = None
    flows: tuple[FlowFacts, ...] = ()
    recordings: tuple[RecordingFacts, ...] = ()
    policy: PolicyFacts | None = None
    answering: tuple[str, ...] = ()
    stalls: tuple[Stall, ...] = ()
    announcements: tuple[AnnouncementFacts, ...] = ()
    project_volumes: tuple[ProjectVolume, ...] = ()
    remaining_volumes: tuple[RemainingVolume, ...] = ()
    inventory: InventoryFacts | None = None
    foreign: tuple[ForeignFacts, ...] = ()
    survey: SurveyFacts | None = None
    clients: tuple[ClientFacts, ...] = ()
    watch: WatchFacts | None = None
    replies: tuple[ReplyFacts, ...] = ()
    host_checks: tuple[HostCheck, ...] = ()
    stats: tuple[TaskStats, ...] = ()
    traffic: TrafficFacts | None = None
