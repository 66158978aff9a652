"""The cluster's objects as frozen dataclasses, with the fields of ``proto/docker/swarmkit``.

A spec is the desired state as a user submitted it, and the cluster never edits it. The managers
store objects (:class:`Cluster`, :class:`Node`, :class:`Network`, :class:`Service`, :class:`Task`),
which combine a spec with allocated resources and observed state. ``swarm.api.codec`` converts to
and from protobuf.

Times are nanoseconds since the epoch and durations are nanoseconds; both are None when absent.
``bytes`` in place of a message are the serialized message; :mod:`swarm.specs` has typed accessors
for those of a spec.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum

# Enumerations


class NodeMembership(IntEnum):
    PENDING = 0
    ACCEPTED = 1


class NodeAvailability(IntEnum):
    """Whether a node accepts tasks. PAUSE blocks new tasks, and DRAIN also evicts running ones."""

    ACTIVE = 0
    PAUSE = 1
    DRAIN = 2


class NodeRole(IntEnum):
    WORKER = 0
    MANAGER = 1


class NodeState(IntEnum):
    UNKNOWN = 0
    DOWN = 1
    READY = 2
    DISCONNECTED = 3


class NodePresence(IntEnum):
    """What an observer knows about a node."""

    AWAITED = 0
    """It has just joined, or is late in reconnecting after a change of leader."""
    CONNECTED = 1
    """Its daemon is in contact, and works."""
    IMPAIRED = 2
    """Its daemon is in contact, but reports that it cannot start tasks."""
    STOPPED = 3
    """Its daemon is away, but its tasks keep running."""
    CUT_OFF = 4
    """It is silent, but the fault may be the observer's."""
    DOWN = 5
    """It is silent, and is given up until it returns."""
    GONE = 6
    """It was removed, or has been down for so long that its addresses are reused."""


class Reachability(IntEnum):
    """Whether the leader can reach a manager."""

    UNKNOWN = 0
    UNREACHABLE = 1
    REACHABLE = 2


class IPAMFamily(IntEnum):
    UNKNOWN = 0
    IPV4 = 4
    IPV6 = 6


class PortProtocol(IntEnum):
    TCP = 0
    UDP = 1
    SCTP = 2


class PublishMode(IntEnum):
    """Where a port is published: on every node (INGRESS) or only on the task's node (HOST)."""

    INGRESS = 0
    HOST = 1


class EndpointResolutionMode(IntEnum):
    """What a service name resolves to: a virtual address, or the addresses of all tasks."""

    VIP = 0
    DNSRR = 1


class TaskState(IntEnum):
    """A task's state. Observed states only advance; REMOVE is only used as a desired state."""

    NEW = 0
    PENDING = 64
    ASSIGNED = 192
    ACCEPTED = 256
    PREPARING = 320
    READY = 384
    STARTING = 448
    RUNNING = 512
    COMPLETE = 576
    SHUTDOWN = 640
    FAILED = 704
    REJECTED = 768
    REMOVE = 800
    ORPHANED = 832


class RollbackTarget(IntEnum):
    """How a service's previous spec relates to its last update. See ``objects.proto``."""

    LAST_UPDATE = 0
    REPEATED = 1
    JOINED = 2
    SUPERSEDED = 3


class TaskReason(IntEnum):
    """Why a task has failed, or has exited without a known outcome."""

    NONE = 0
    START_FAILED = 1
    """It failed before its command ran."""
    RUN_FAILED = 2
    """It failed after its command had started, usually by a non-zero exit code."""
    UNHEALTHY = 3
    """It was stopped because of its health check."""
    EXITED_UNATTENDED = 4
    """It exited while its node had no daemon, and the exit code is not known yet."""
    FINISHED_UNATTENDED = 5
    """It exited with status 0 while its node had no daemon, and was shut down meanwhile."""


class IssuanceState(IntEnum):
    """State of a node's certificate; ROTATE asks the node to renew it at once."""

    UNKNOWN = 0
    RENEW = 1
    PENDING = 2
    ISSUED = 3
    FAILED = 4
    ROTATE = 5


class UpdateState(IntEnum):
    """Progress of an update of a service."""

    UNKNOWN = 0
    UPDATING = 1
    PAUSED = 2
    COMPLETED = 3
    ROLLBACK_STARTED = 4
    ROLLBACK_PAUSED = 5
    ROLLBACK_COMPLETED = 6


class EncryptionAlgorithm(IntEnum):
    AES_128_GCM = 0


# Values shared by specs and objects


@dataclass(frozen=True, slots=True, kw_only=True)
class Version:
    """Raft index of an object's last change."""

    index: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Meta:
    version: Version = Version()
    created_at: int | None = None
    updated_at: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexEntry:
    key: str = ""
    val: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Annotations:
    name: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    indices: tuple[IndexEntry, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Platform:
    """A CPU architecture and an operating system, such as ``x86_64`` and ``linux``."""

    architecture: str = ""
    os: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PluginDescription:
    """A plugin of a node's engine, such as the ``Network`` plugin ``overlay``."""

    type: str = ""
    name: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineDescription:
    engine_version: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    plugins: tuple[PluginDescription, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeTLSInfo:
    """A node's trusted root (PEM), and its certificate issuer's subject and public key (DER)."""

    trust_root: bytes = b""
    cert_issuer_subject: bytes = b""
    cert_issuer_public_key: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedGenericResource:
    kind: str = ""
    value: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiscreteGenericResource:
    kind: str = ""
    value: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GenericResource:
    """A user-defined resource: one with a name (``GPU=uuid``), or a quantity (``SSD=3``)."""

    named_resource_spec: NamedGenericResource | None = None
    discrete_resource_spec: DiscreteGenericResource | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    nano_cpus: int = 0
    memory_bytes: int = 0
    generic: tuple[GenericResource, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeDescription:
    """The properties that a node reports when it opens a session with a manager."""

    hostname: str = ""
    platform: Platform | None = None
    resources: Resources | None = None
    engine: EngineDescription | None = None
    tls_info: NodeTLSInfo | None = None
    fips: bool = False
    csi_info: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeLease:
    """A stop lease: the time for which the managers wait for a stopped daemon.

    A node that is down has one for as long as its keeper answers and its tasks may still run.
    """

    duration: int | None = None
    ends_at: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class KeeperContact:
    """The IP address and the key with which managers order a node's keeper to stop tasks."""

    address: str = ""
    key: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """A node's state as observed by the managers. ``addr`` is an address without a port.

    Only the managers' store has ``keeper``; it is None in every API.
    """

    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    addr: str = ""
    presence: NodePresence = NodePresence.AWAITED
    lease: NodeLease | None = None
    keeper: KeeperContact | None = field(default=None, metadata={"secret": True})


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagerStatus:
    """A manager's Raft status. It is computed when the node is read, and is never stored."""

    raft_id: int = 0
    addr: str = ""
    leader: bool = False
    reachability: Reachability = Reachability.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Driver:
    name: str = ""
    options: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class IPAMConfig:
    """The configuration of one subnet. If ``range`` is set, addresses are allocated from it."""

    family: IPAMFamily = IPAMFamily.UNKNOWN
    subnet: str = ""
    range: str = ""
    gateway: str = ""
    reserved: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class IPAMOptions:
    driver: Driver | None = None
    configs: tuple[IPAMConfig, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkAttachmentConfig:
    """A request to attach a task to the network whose ID or name is ``target``."""

    target: str = ""
    aliases: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    driver_attachment_opts: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class PortConfig:
    name: str = ""
    protocol: PortProtocol = PortProtocol.TCP
    target_port: int = 0
    published_port: int = 0
    publish_mode: PublishMode = PublishMode.INGRESS


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointSpec:
    mode: EndpointResolutionMode = EndpointResolutionMode.VIP
    ports: tuple[PortConfig, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualIP:
    """A service's address on one network, with prefix length."""

    network_id: str = ""
    addr: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """The published ports and virtual addresses that are allocated to a service."""

    spec: EndpointSpec | None = None
    ports: tuple[PortConfig, ...] = ()
    virtual_ips: tuple[VirtualIP, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerStatus:
    container_id: str = ""
    pid: int = 0
    exit_code: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PortStatus:
    """Ports that the task's node publishes for it."""

    ports: tuple[PortConfig, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateStatus:
    """The progress or outcome of a service's most recent update."""

    state: UpdateState = UpdateState.UNKNOWN
    started_at: int | None = None
    completed_at: int | None = None
    message: str = ""
    rebalance: bool = False
    """The update only moves tasks."""
    restart: bool = False
    """That rebalance replaces every unfinished task on its own node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskVolumes:
    """What a node knows about the volumes of a task's container. See ``types.proto``."""

    has_local: bool = False
    anonymous_paths: tuple[str, ...] = ()
    awaits_predecessor: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskStatus:
    """A task's last known state.

    Attributes:
        healthy_at: when the command had first started and passed its health check, if it has one.
            It may not listen yet. A node reports this on the clock of ``timestamp``, and managers
            store it on the clock of ``applied_at``.
        reason: why the task has ended. Docker nodes set neither of these two.
        volumes: None until the container exists, and on nodes that do not report it.
    """

    timestamp: int | None = None
    state: TaskState = TaskState.NEW
    message: str = ""
    err: str = ""
    container: ContainerStatus | None = None
    port_status: PortStatus | None = None
    applied_by: str = ""
    applied_at: int | None = None
    run_time: int | None = None
    healthy_at: int | None = None
    reason: TaskReason = TaskReason.NONE
    volumes: TaskVolumes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """The node ID of a manager, and the address at which agents can reach it."""

    node_id: str = ""
    addr: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightedPeer:
    """A manager with a weight, usually 10. Agents choose managers in proportion to weight."""

    peer: Peer = Peer()
    weight: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class IssuanceStatus:
    state: IssuanceState = IssuanceState.UNKNOWN
    err: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """A node's certificate request and certificate (PEM); ``cn`` is the node id."""

    role: NodeRole = NodeRole.WORKER
    csr: bytes = b""
    status: IssuanceStatus = IssuanceStatus()
    certificate: bytes = b""
    cn: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class EncryptionKey:
    """An encryption key for a subsystem such as gossip or IPsec.

    ``lamport_time`` identifies the key and orders it among the cluster's keys.
    """

    subsystem: str = ""
    algorithm: EncryptionAlgorithm = EncryptionAlgorithm.AES_128_GCM
    key: bytes = b""
    lamport_time: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinTokens:
    worker: str = ""
    manager: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RootRotation:
    """A new root certificate that is replacing the current one."""

    ca_cert: bytes = b""
    ca_key: bytes = b""
    cross_signed_ca_cert: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class RootCA:
    ca_key: bytes = b""
    ca_cert: bytes = b""
    ca_cert_hash: str = ""
    join_tokens: JoinTokens = JoinTokens()
    root_rotation: RootRotation | None = None
    last_forced_rotation: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ExternalCA:
    protocol: int = 0
    url: str = ""
    options: Mapping[str, str] = field(default_factory=dict)
    ca_cert: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class CAConfig:
    node_cert_expiry: int | None = None
    external_cas: tuple[ExternalCA, ...] = ()
    signing_ca_cert: bytes = b""
    signing_ca_key: bytes = b""
    force_rotate: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OrchestrationConfig:
    task_history_retention_limit: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    snapshot_interval: int = 0
    keep_old_snapshots: int = 0
    log_entries_for_slow_followers: int = 0
    heartbeat_tick: int = 0
    election_tick: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DispatcherConfig:
    heartbeat_period: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDefaults:
    log_driver: Driver | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EncryptionConfig:
    auto_lock_managers: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class BlacklistedCertificate:
    """A revoked certificate, such as a removed node's, which managers reject."""

    expiry: int | None = None
    address: str = ""
    """The node's last address."""
    removed_at: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LogManager:
    """A manager that takes part in a migration of the replicated log between Raft and etcd."""

    raft_id: int = 0
    node_id: str = ""
    addr: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogMove:
    """A migration of the replicated log to another backend. The old log accepts no more writes."""

    access: bytes = field(default=b"", repr=False)
    """The connection details for the new log. They are empty for Raft."""
    managers: tuple[LogManager, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientCertificate:
    """The record of a certificate issued to an API client, such as an external scheduler."""

    name: str = ""
    cn: str = ""
    issued_at: int | None = None
    expiry: int | None = None
    deploy: bool = False
    docker: str = ""
    no_renew: bool = False
    root_digest: str = ""


# Specs


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSpec:
    annotations: Annotations = Annotations()
    desired_role: NodeRole = NodeRole.WORKER
    membership: NodeMembership = NodeMembership.PENDING
    availability: NodeAvailability = NodeAvailability.ACTIVE


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSpec:
    annotations: Annotations = Annotations()
    acceptance_policy: bytes = b""
    orchestration: OrchestrationConfig = OrchestrationConfig()
    raft: RaftConfig = RaftConfig()
    dispatcher: DispatcherConfig = DispatcherConfig()
    ca_config: CAConfig = CAConfig()
    task_defaults: TaskDefaults = TaskDefaults()
    encryption_config: EncryptionConfig = EncryptionConfig()


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSpec:
    annotations: Annotations = Annotations()
    driver_config: Driver | None = None
    ipv6_enabled: bool = False
    internal: bool = False
    ipam: IPAMOptions | None = None
    attachable: bool = False
    ingress: bool = False
    network: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretSpec:
    """The spec of a secret: sensitive data that only the tasks that use it can read.

    ``driver`` names a plugin that provides the data, and ``templating`` one that expands it.
    """

    annotations: Annotations = Annotations()
    data: bytes = field(default=b"", repr=False)
    templating: Driver | None = None
    driver: Driver | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigSpec:
    annotations: Annotations = Annotations()
    data: bytes = field(default=b"", repr=False)
    templating: Driver | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkAttachmentSpec:
    """A task that only attaches an existing container to its networks."""

    container_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class GenericRuntimeSpec:
    """A workload for a non-container runtime. ``payload`` is a ``google.protobuf.Any``."""

    kind: str = ""
    payload: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskSpec:
    """A task's workload and the settings with which it runs.

    At most one of ``container``, ``attachment`` and ``generic`` is set.
    """

    container: bytes | None = None
    attachment: NetworkAttachmentSpec | None = None
    generic: GenericRuntimeSpec | None = None
    resources: bytes | None = None
    restart: bytes | None = None
    placement: bytes | None = None
    log_driver: Driver | None = None
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    force_update: int = 0
    resource_references: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicatedJob:
    max_concurrent: int = 0
    total_completions: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicatedService:
    replicas: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSpec:
    annotations: Annotations = Annotations()
    task: TaskSpec = TaskSpec()
    replicated: ReplicatedService | None = None
    global_: bytes | None = None
    replicated_job: ReplicatedJob | None = None
    global_job: bytes | None = None
    update: bytes | None = None
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    endpoint: EndpointSpec | None = None
    rollback: bytes | None = None


# Objects


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """A swarm network. ``driver_state`` and ``ipam`` hold its VNIs, subnets and gateways."""

    id: str = ""
    meta: Meta = Meta()
    spec: NetworkSpec = NetworkSpec()
    driver_state: Driver | None = None
    ipam: IPAMOptions | None = None
    pending_delete: bool = False
    extra: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkAttachment:
    """A network and the addresses, with prefix length, that a task or node has on it."""

    network: Network = Network()
    addresses: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    driver_attachment_opts: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A member of the cluster. ``attachments`` holds its load-balancer address on each network."""

    id: str = ""
    meta: Meta = Meta()
    spec: NodeSpec = NodeSpec()
    description: NodeDescription | None = None
    status: NodeStatus = NodeStatus()
    manager_status: ManagerStatus | None = None
    certificate: Certificate = Certificate()
    role: NodeRole = NodeRole.WORKER
    attachments: tuple[NetworkAttachment, ...] = ()
    vxlan_udp_port: int = 0

    @property
    def hostname(self) -> str:
        """The node's host name, which is empty until the node has described itself."""
        return self.description.hostname if self.description else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """The execution status of a job. Each update starts a new iteration, which reruns it."""

    job_iteration: Version = Version()
    last_execution: int | None = None
    next_execution: int | None = None
    """The time of a scheduled job's next run, in nanoseconds since the epoch.

    This field and the following ones are set only for jobs with a schedule.
    """
    running: bool = False
    last_result: str = ""
    last_error: str = ""
    last_finished: int | None = None
    last_success: int | None = None
    paused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Edit:
    """A change that a user has made to a service; ``objects.proto`` describes the fields."""

    version: Version = Version()
    time: int | None = None
    stack: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    id: str = ""
    meta: Meta = Meta()
    spec: ServiceSpec = ServiceSpec()
    endpoint: Endpoint | None = None
    update_status: UpdateStatus | None = None
    previous_spec: ServiceSpec | None = None
    pending_delete: bool = False
    spec_version: Version | None = None
    previous_spec_version: Version | None = None
    job_status: JobStatus | None = None
    last_edit: Edit | None = None
    rollback_target: RollbackTarget = RollbackTarget.LAST_UPDATE
    stopped: bool = False
    writes_since: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Secret:
    id: str = ""
    meta: Meta = Meta()
    spec: SecretSpec = SecretSpec()
    internal: bool = False
    retired: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Non-sensitive data that is mounted into containers."""

    id: str = ""
    meta: Meta = Meta()
    spec: ConfigSpec = ConfigSpec()
    retired: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotState:
    """The built-in scheduler's state for one replica of a service. See ``objects.proto``."""

    node_id: str = ""
    start_at: int | None = None
    restarts: int = 0
    restarted_at: tuple[int, ...] = ()
    quick_failures: int = 0
    update: int | None = None
    paced: bool = False
    settled_at: int | None = None
    failed_task: str = ""
    evicted_task: str = ""
    vacated: bool = False
    move_to: str = ""
    moved_task: str = ""
    running_at: int | None = None
    stopped: bool = False
    files_from: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """A workload on a node, or an existing container attached to networks."""

    id: str = ""
    meta: Meta = Meta()
    spec: TaskSpec = TaskSpec()
    service_id: str = ""
    slot: int = 0
    node_id: str = ""
    annotations: Annotations = Annotations()
    service_annotations: Annotations = Annotations()
    status: TaskStatus = TaskStatus()
    desired_state: TaskState = TaskState.NEW
    networks: tuple[NetworkAttachment, ...] = ()
    endpoint: Endpoint | None = None
    log_driver: Driver | None = None
    spec_version: Version | None = None
    assigned_generic_resources: tuple[bytes, ...] = ()
    job_iteration: Version | None = None
    volumes: tuple[bytes, ...] = ()
    slot_state: SlotState | None = None
    is_monitored: bool = False
    """An update in progress would count its failure. This is set in assignments, never stored."""
    writes_since: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotHome:
    """The node to which a replica of a sticky service is pinned, because its data is there.

    ``node_id`` is empty if the slot was released. At ``anonymous_paths``, the slot has replica
    volumes that its service's spec does not list.
    """

    service: str = ""
    slot: int = 0
    node_id: str = ""
    hostname: str = ""
    anonymous_paths: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    id: str = ""
    meta: Meta = Meta()
    spec: ClusterSpec = ClusterSpec()
    root_ca: RootCA = RootCA()
    network_bootstrap_keys: tuple[EncryptionKey, ...] = ()
    encryption_key_lamport_clock: int = 0
    blacklisted_certificates: Mapping[str, BlacklistedCertificate] = field(default_factory=dict)
    unlock_keys: tuple[EncryptionKey, ...] = ()
    fips: bool = False
    default_address_pool: tuple[str, ...] = ()
    subnet_size: int = 0
    vxlan_udp_port: int = 0
    client_certificates: tuple[ClientCertificate, ...] = ()
    exposed_key_clock: int = 0
    """The Lamport time that separates exposed network keys from safe ones, or 0 if all are safe.

    Keys with a lower time are known to a removed node.
    """
    log_move: LogMove | None = None
    slot_homes: tuple[SlotHome, ...] = ()
