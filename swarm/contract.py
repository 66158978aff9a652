"""Names and codes that several processes must spell the same way.

The agent, the manager and the command line talk to each other but may not import each other, so what they
agree on beyond the protobuf definitions is defined here, once. Short commands import this module, so it needs no other.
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
"""The daemon's local API, in the run directory."""

DOCKER_SOCKET: Final = "docker.sock"
"""Docker's API for the swarm and this host's engine, in the run directory."""

SOCKET_GROUP: Final = "swarm"
"""Members of this group may use the local API."""

MANAGER_SOCKET: Final = "manager/control.sock"
"""The manager's API for the agent on the same host, in the run directory."""

MANAGER_CONFIG: Final = "manager.json"
"""The manager's configuration, written by the agent into the state directory."""

CERTIFICATES: Final = "certificates"
"""Directory of the node's certificates in the state directory; agent and manager share it."""

RAFT: Final = "raft"
"""Directory of the manager's log in the state directory."""

ETCD_STATE: Final = "etcd.json"
"""File in that directory if the log is in etcd."""

ETCD_CERTIFICATES: Final = ("ca.pem", "cert.pem", "key.pem")
"""Files in the directory of ``--log-cert``: etcd's CA, and the managers' certificate with its key."""

BACKUP: Final = "backup"
"""State of a cluster in the state directory, which the agent decrypts and the manager restores and deletes."""


class ManagerExit(IntEnum):
    """Exit codes of the manager process, which its supervisor in the agent acts on."""

    FAILED = 1
    LOCKED = 3
    """The unlock key is missing or wrong."""
    REMOVED = 4
    """The manager was removed from the Raft group."""


# Environment variables

SWARM_HOST: Final = "SWARM_HOST"
"""Address of the daemon that the command line talks to."""
SWARM_CONFIG: Final = "SWARM_CONFIG"
"""The daemon's configuration file, if it is not ``DAEMON_CONFIG``."""

SWARM_LAB: Final = "SWARM_LAB"
"""Name of the lab that ``swarm lab`` uses."""

# gRPC

MAX_MESSAGE: Final = (1 << 31) - 1
"""Largest message of a manager or the local API, in bytes: the limit of protobuf itself.

A list or a backup can be as large as the swarm's state, which the managers limit instead."""

REQUEST_ID_KEY: Final = "request-id"
"""Request metadata: a retried call with the same id takes effect only once."""

VERSION_KEY: Final = "overswarm-version"
"""Request metadata: the version of a node or manager that joins; Docker engines send none."""

INPUT_WINDOW: Final = 16
"""Messages with input that a client of ``Exec.Run`` may send before the first is acknowledged."""

EXIT_CODE_KEY: Final = "exit-code"
"""Trailing metadata: exit code for a container command that could not be started (126 or 127)."""

FROM_MANAGER_KEY: Final = "overswarm-again"
"""Trailing metadata of every error a manager returns; ``true`` asks the caller to retry with the new leader."""

RETRY_AFTER_KEY: Final = "overswarm-retry-after"
"""Trailing metadata of a busy manager's error: the seconds after which the node should call again."""

# Labels and driver options

WORN_KEY_LABEL: Final = "overswarm.worn-key"
"""Engine label of a node that asks for a key rotation: the Lamport time of the IPsec key in use."""

ENGINE_PROBLEM_LABEL: Final = "overswarm.engine-problem"
"""Engine label of a node whose container engine is down: since when, and what to do."""
ENGINE_PROBLEM_PREFIX: Final = "the container engine at "
"""Begins that text, which is also a part of the daemon's error."""

REFUSED_PREFIX: Final = "refused: "
"""Begins the status message of a node that gets no session because it lacks a feature in use."""

CLONE_PREFIX: Final = "a clone with the same node id is refused at "
"""Begins the status message of a node whose identity other hosts use too. Their addresses and the remedy follow."""

CLONE_REFUSAL: Final = "this host is a clone of node "
"""Begins the error with which managers refuse the session of such a host."""

AGENT_VERSION_LABEL: Final = "overswarm.version"
"""Engine label that distinguishes our agent from a Docker engine.

Our agent waits for a task's addresses itself; for an engine the managers must hold the task back until then."""

RUNTIME_PLUGIN: Final = "Runtime"
"""Type of the plugins by which our agent reports what it can run: ``container`` (images) or a kind of generic task."""

ENCRYPT_NETWORKS_LABEL: Final = "overswarm.encrypt-networks"
"""Boolean cluster label that makes new overlay networks encrypted by default."""

SCHEDULER_LABEL: Final = "overswarm.scheduler"
"""Label of a service, or of the cluster, that leaves tasks to another scheduler than the built-in one."""

STICKY_LABEL: Final = "overswarm.sticky"
"""On a service: ``true`` keeps each slot on the node that has its data, and ``false`` says that it may move."""

SCHEDULE_LABEL: Final = "overswarm.schedule"
TIMEZONE_LABEL: Final = "overswarm.schedule.timezone"
"""On a job: a cron expression, and the time zone in which it is read."""

TIMEOUT_LABEL: Final = "overswarm.schedule.timeout"
PAUSED_LABEL: Final = "overswarm.schedule.paused"
"""On a scheduled job: the time limit of a run, and whether runs are suspended."""

UPDATABLE_LABEL: Final = "overswarm.updatable"
"""On a secret or config: ``true`` lets its content change, by a rolling update of the services that use it."""

AVAILABILITY_LABEL: Final = "overswarm.migrate.availability"
"""Label of a node that a migration has paused or drained: its availability before."""

FORMER_MANAGER_LABEL: Final = "overswarm.migrate.manager"
"""Label of a manager that a takeover has demoted. Constraints count it as a manager until it is promoted again."""

REPLACE_SUFFIX: Final = ".replace"
"""Ends the name of a task's container that the agent must create again instead of adopting it."""

DERIVED_MAC_OPTION: Final = "overswarm.derived-mac"
"""Driver option of a migrated endpoint: its MAC address follows from its IP address, as in Docker's
overlay driver. Containers on Docker's nodes have cached that one."""

PREDEFINED_LABEL: Final = "com.docker.swarm.predefined"
"""Label of networks that every engine has by default."""

VNI_OPTION: Final = "com.docker.network.driver.overlay.vxlanid_list"
"""Driver option with a network's VNIs: decimal, separated by commas, one per IPv4 subnet."""

MAX_SUBNETS: Final = 64
"""Subnets of a network; each IPv4 subnet has a VXLAN device on every node."""

MTU_OPTION: Final = "com.docker.network.driver.mtu"
"""Driver option with the MTU of the underlay; containers get what the tunnel headers leave of it."""

ENCRYPTED_OPTION: Final = "encrypted"
"""Driver option of encrypted networks. Nodes check only whether it is present, as Docker engines do, so managers
remove it when its value means no."""

LAYER2_OPTION: Final = "overswarm.l2"

# Cluster objects

PROCESS_KIND: Final = "process"
"""``GenericRuntimeSpec.kind`` of a task that runs an ``overswarm.v1.Process``."""

GOSSIP_KEYS: Final = "networking:gossip"
IPSEC_KEYS: Final = "networking:ipsec"
KEY_SUBSYSTEMS: Final = (GOSSIP_KEYS, IPSEC_KEYS)
"""Subsystems that managers distribute encryption keys for."""

KEYS_PER_SUBSYSTEM: Final = 3
"""The oldest key only decrypts, the middle one encrypts, and the newest is distributed in advance."""
