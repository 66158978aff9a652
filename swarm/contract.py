"""Constants that the agent, the manager and the command line must agree on.

These programs communicate but must not import each other, so everything that they share beyond the
protobuf definitions is defined here. This module imports nothing from the project, which keeps
short commands fast.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

# Ports

MANAGER_PORT: Final = 2377
GOSSIP_PORT: Final = 7946
VXLAN_PORT: Final = 4789

# Files and sockets

STATE_DIR: Final = "/var/lib/swarm"
RUN_DIR: Final = "/run/swarm"
DAEMON_CONFIG: Final = "/etc/swarm/daemon.toml"
DAEMON_SOCKET: Final = "swarm.sock"
"""File name of the daemon's local API socket, in the run directory."""

DOCKER_SOCKET: Final = "docker.sock"
"""File name of the socket on which Overswarm serves the Docker API, in the run directory."""

API_PID_FILE: Final = "engineapi.pid"
"""Pid file of the API process that accepts clients. A daemon of any release sends it SIGTERM."""

RETIRED_API_PID_FILE: Final = "engineapi.{pid}.pid"
"""The name that an API process gives its pid file once it accepts no more clients."""

EXEC_STREAMS_DIRECTORY: Final = "exec-streams"
"""Directory in the run directory, with a file for each exec whose stream is open or was cut."""

USER_AGENT: Final = "Overswarm"
"""The ``User-Agent`` header that the ``swarm`` command sends to that socket."""

SOCKET_GROUP: Final = "swarm"
"""The Unix group whose members may use the local API."""

MANAGER_SOCKET: Final = "manager/control.sock"
"""Path of the manager's socket for the local agent, relative to the run directory."""

MANAGER_READ_SOCKET: Final = "manager/reads.sock"
"""Path of the manager's socket for direct reads, relative to the run directory."""

MANAGER_LIVENESS_SOCKET: Final = "manager/alive.sock"
"""Path of the manager's socket for liveness probes, relative to the run directory."""

MANAGER_ROLE_FILE: Final = "is-manager"
"""Name of an empty file that the daemon keeps in the run directory while its node is a manager.

The API process checks it before each direct read, which costs far less than asking the daemon.
"""

DAEMON_READ_SOCKET: Final = "info.sock"
"""File name of the daemon's socket for direct reads, in the run directory."""

MANAGER_CONFIG: Final = "manager.json"
"""The manager's configuration, written by the agent into the state directory."""

CERTIFICATES: Final = "certificates"
"""Directory of the node's certificates in the state directory; agent and manager share it."""

RAFT: Final = "raft"
"""Directory of the manager's log in the state directory."""

IMAGES: Final = "images"
"""Directory of a manager's swarm images in the state directory."""

FETCHING_PREFIX: Final = "fetching the image: "
"""Start of a task's status message while its node downloads a swarm image."""

ENGINE_WARNING: Final = "; the engine warns: "
"""Precedes each of the engine's warnings about a container, in its task's status message."""

TOKEN_NEEDED: Final = "A valid join token is necessary to join this cluster"  # noqa: S105
NOT_LOCKED: Final = "swarm is not locked"
WRONG_UNLOCK_KEY: Final = "swarm could not be unlocked: invalid key provided"
"""Docker's errors for an unlock request. Its API has a status code for each."""

ETCD_STATE: Final = "etcd.json"
"""File in the ``raft`` directory that holds a manager's local state when the log is in etcd."""

ETCD_CERTIFICATES: Final = ("ca.pem", "cert.pem", "key.pem")
"""File names in the ``--log-cert`` directory: etcd's CA, a client certificate and its key."""

BACKUP: Final = "backup"
"""Name of the decrypted backup in the state directory.

The agent writes it. The manager restores the cluster from it and then deletes it.
"""


class ManagerExit(IntEnum):
    """Exit codes of the manager process, which its supervisor in the agent acts on."""

    FAILED = 1
    LOCKED = 3
    """The unlock key is missing or wrong."""
    REMOVED = 4
    """The manager was removed from the Raft group."""


# Environment variables

SWARM_HOST: Final = "SWARM_HOST"
"""Environment variable that sets the daemon address for the command line."""
SWARM_CONFIG: Final = "SWARM_CONFIG"
"""Environment variable that overrides the path of the daemon's configuration file."""

SWARM_LAB: Final = "SWARM_LAB"
"""Environment variable that selects the test cluster on which ``swarm lab`` operates."""

# gRPC

MAX_MESSAGE: Final = (1 << 31) - 1
"""Maximum size of a gRPC message, in bytes. This is protobuf's own limit.

A list response or a backup can be as large as the swarm's state, so the managers limit the size of
that state instead.
"""

REQUEST_ID_KEY: Final = "request-id"
"""gRPC metadata key for a request ID. Retries with the same ID take effect only once."""

VERSION_KEY: Final = "overswarm-version"
"""gRPC metadata key for the Overswarm version of a joining node. Docker engines omit it."""

INPUT_WINDOW: Final = 16
"""Maximum number of unacknowledged input messages from a client of ``Exec.Run``."""

EXIT_CODE_KEY: Final = "exit-code"
"""gRPC trailer with the exit code (126 or 127) of a container command that failed to start."""

FROM_MANAGER_KEY: Final = "overswarm-again"
"""gRPC trailer that marks an error as coming from a manager.

The value ``true`` means that the caller should retry with the new leader.
"""

OPTIONAL_KEY: Final = "overswarm-optional"
"""gRPC metadata key for a call whose client can do without the answer.

Such a call waits for an election, but fails at once if the leader has been missing for longer.
"""

RETRY_AFTER_KEY: Final = "overswarm-retry-after"
"""gRPC trailer with the number of seconds to wait before retrying a call to a busy manager."""

DENIAL_KEY: Final = "overswarm-denial"
"""gRPC trailer with a :class:`swarm.errors.Denial`."""

# Labels and driver options

EXHAUSTED_KEY_LABEL: Final = "overswarm.worn-key"
"""Engine label by which a node requests the rotation of an exhausted IPsec key.

The value is the key's Lamport time.
"""

UNSEEN_LABEL: Final = "overswarm.unseen"
"""Engine label that a restore gives the nodes in the backup, until they connect."""

ENGINE_PROBLEM_LABEL: Final = "overswarm.engine-problem"
"""Engine label that reports a container engine outage, with its start time and a remedy."""
ENGINE_LOST_LABEL: Final = "overswarm.engine-lost"
"""Engine label of a node whose engine has been down for so long that its tasks should move."""

KEEPER_NAME: Final = "swarm-keeper"
"""The name of the process that stands in for the daemon while none runs."""

RESTART_NOTICE: Final = (
    "its daemon is stopped, restarting or locked. "
    "Run 'systemctl start swarm' or 'swarm unlock' there, or drain the node to move its tasks now"
)
"""The problem that a daemon reports before a planned stop.

Stored data: before 0.7, only this text marked a stopped daemon, so it must not change.
"""

REFUSED_PREFIX: Final = "refused: "
"""Prefix of a node's status message when it is refused for lacking a feature that is in use."""

CLONE_PREFIX: Final = "a clone with the same node id is refused at "
"""Prefix of a node's status message when other hosts use the same node ID.

It is followed by their addresses and a remedy.
"""

CLONE_REFUSAL: Final = "this host is a clone of node "
"""Prefix of the error that managers return to a host that uses another node's identity.

Compatibility with 0.13: its nodes and managers tell that error only by these words.
"""

AGENT_VERSION_LABEL: Final = "overswarm.version"
"""Engine label that distinguishes our agent from a Docker engine.

Our agent waits for a task's addresses itself; for an engine the managers must hold the task back
until then.
"""

RUNTIME_PLUGIN: Final = "Runtime"
"""Plugin type under which an agent lists the task runtimes that it supports.

The plugin's name is ``container`` for images, or the kind of a generic task.
"""

ENCRYPT_NETWORKS_LABEL: Final = "overswarm.encrypt-networks"
"""Boolean cluster label that makes new overlay networks encrypted by default."""

SCHEDULER_LABEL: Final = "overswarm.scheduler"
"""Service or cluster label that delegates task placement to an external scheduler."""

PULL_ONLY_LABEL: Final = "overswarm.pull-only"
"""Label of a task that only makes its node pull the image, and is never started."""

STICKY_LABEL: Final = "overswarm.sticky"
"""Service label that, if ``true``, keeps each replica on the node that has its data.

``false`` explicitly allows replicas to move.
"""

SCHEDULE_LABEL: Final = "overswarm.schedule"
"""Job label that holds a cron expression."""
TIMEZONE_LABEL: Final = "overswarm.schedule.timezone"
"""Job label that sets the time zone of the job's cron schedule."""

TIMEOUT_LABEL: Final = "overswarm.schedule.timeout"
"""Label that sets the time limit for each run of a scheduled job."""
PAUSED_LABEL: Final = "overswarm.schedule.paused"
"""Label that suspends the runs of a scheduled job."""

UPDATABLE_LABEL: Final = "overswarm.updatable"
"""Label that, if ``true``, allows the content of a secret or config to be changed.

A change triggers a rolling update of the services that use it.
"""

AVAILABILITY_LABEL: Final = "overswarm.migrate.availability"
"""Node label that saves the original availability while a migration pauses or drains the node."""

FORMER_MANAGER_LABEL: Final = "overswarm.migrate.manager"
"""Node label that marks a manager as temporarily demoted during a migration from Docker.

Placement constraints still treat the node as a manager.
"""

REPLACE_SUFFIX: Final = ".replace"
"""Name suffix that marks a task's container to be recreated by the agent instead of adopted."""

DERIVED_MAC_OPTION: Final = "overswarm.derived-mac"
"""Driver option that derives a migrated endpoint's MAC address from its IP address.

Docker's overlay driver does the same, so containers on Docker nodes have cached that MAC address.
"""

KEPT_MAC_OPTION: Final = "overswarm.kept-mac"
"""Driver option with the MAC address of an endpoint that was moved to a new copy of its network.

Before Docker 29, connecting a container ignores the MAC address in the request.
"""

BLANK_OPTION: Final = "overswarm.blank"
"""Driver option of an endpoint that exists only so that Docker lets us disconnect it."""

PREDEFINED_LABEL: Final = "com.docker.swarm.predefined"
"""Label of networks that every engine has by default."""

TASK_LABEL: Final = "com.docker.swarm.task.id"
"""Label of the containers that belong to service tasks."""

SERVICE_NAME_LABEL: Final = "com.docker.swarm.service.name"
"""Label with the name of the service of such a container."""

STACK_LABEL: Final = "com.docker.stack.namespace"
"""Label that holds the name of an object's stack."""

PROJECT_LABEL: Final = "com.docker.compose.project"
"""Label that names the Compose project to which an object belongs."""

SHORT_ID: Final = 12
"""Length of a short container ID, which is also a DNS name of the container."""

MESH_DEVICE: Final = "ovmesh0"
"""The host's end of the link to the ingress network's router."""

CPU_PERIOD: Final = 100_000
"""The scheduler period to which a container's CPU quota applies, in microseconds."""

NOT_IN_SWARM: Final = "This node is not part of a swarm"
NOT_MEMBER: Final = (
    'This node is not a swarm manager. Use "swarm init" or "swarm join" to connect this node '
    "to swarm and try again."
)
"""The daemon's answer to a call for a manager on a host that is in no swarm."""
NOT_MANAGER: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)
"""The daemon's answer to a call for a manager on a worker, in dockerd's words."""

MAX_MTU: Final = 65535
MAX_VNI: Final = (1 << 24) - 1

VNI_OPTION: Final = "com.docker.network.driver.overlay.vxlanid_list"
"""Driver option with a network's VNIs: decimal, separated by commas, one per IPv4 subnet."""

MAX_SUBNETS: Final = 64
"""Maximum number of subnets per network. Each IPv4 subnet needs a VXLAN device on every node."""

MTU_OPTION: Final = "com.docker.network.driver.mtu"
"""Driver option that sets the underlay MTU. Containers get this minus the tunnel overhead."""

ENCRYPTED_OPTION: Final = "encrypted"
"""Driver option that enables encryption on an overlay network.

Like Docker engines, nodes check only for its presence. Managers therefore remove the option if its
value is false.
"""

LAYER2_OPTION: Final = "overswarm.l2"

# Cluster objects

PROCESS_KIND: Final = "process"
"""``GenericRuntimeSpec.kind`` of a task that runs an ``overswarm.v1.Process``."""

GOSSIP_KEYS: Final = "networking:gossip"
IPSEC_KEYS: Final = "networking:ipsec"
KEY_SUBSYSTEMS: Final = (GOSSIP_KEYS, IPSEC_KEYS)
"""Subsystems that managers distribute encryption keys for."""

KEYS_PER_SUBSYSTEM: Final = 3
"""Number of encryption keys kept per subsystem (gossip and IPsec).

The oldest key only decrypts, the middle one encrypts, and the newest is distributed in advance.
"""

CONTAINER_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The default ``PATH`` of a container without an image."""
