"""The features that a node supports beyond Docker's.

Nodes report them in an engine label, which managers of any release store:
``fixed-addresses,multicast``. Docker engines and release 0.1.0 report none. The names are part of
the protocol and never change.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

FEATURES_LABEL: Final = "overswarm.features"


class Feature(StrEnum):
    """An optional capability that Docker engines and older nodes may lack."""

    PUBLISH_ADDRESSES = "publish-addresses"
    FIXED_ADDRESSES = "fixed-addresses"
    TASK_NAMES = "task-names"
    MULTICAST = "multicast"
    FLOATING_ADDRESSES = "floating-addresses"
    GATEWAYS = "gateways"
    SCHEDULING = "scheduling"
    """Support for sticky services, scheduled jobs, and updatable secrets and configs."""
    POLICY = "policy"
    MULTICAST_FLOWS = "multicast-flows"
    """Support for recording permitted multicast and broadcast traffic as flows."""
    OUTBOUND_NAMES = "outbound-names"
    """Support for host names in outbound rules."""
    EXEC = "exec"
    IMAGES = "images"
    """Support for fetching swarm images and, as a manager, for storing them."""
    DEVICES = "devices"
    JOB_CONTROLS = "job-controls"
    """Support for sticky jobs, schedule timeouts, pausing, and shorthands such as ``@daily``."""
    BOOLEANS = "booleans"
    """Support for other spellings of boolean label values, such as ``yes`` and ``True``."""
    CLIENT_LISTS = "client-lists"
    PORT_RANGES = "port-ranges"
    """Support for services with more than 1,024 ports, and for allowlists that name a range."""
    HANDOVER = "handover"
    """Support, as a manager, for keeping a task until its replacement is prepared."""
    WITNESS = "witness"
    """Compatibility with 0.7 and earlier: their leaders have other nodes probe a stopped one."""
    SCHEDULER_LEASES = "scheduler-leases"
    """Support, as a manager, for storing the leases of external schedulers."""
    STOP_LEASE = "stop-lease"
    """Compatibility with 0.7: only that release reports this. It stops tasks when a lease ends."""
    BRIDGED_NETWORKS = "bridged-networks"
    COMPOSE = "compose"
    """Support for the labels in :mod:`swarm.settings.compose`."""
    ONE_OFF = "one-off"
    """Support for the tasks of ``swarm service run`` and, as a manager, for removing them."""
    LOW_VNIS = "low-vnis"
    """Support, as a manager, for storing networks with VNIs below 4096."""
    INTERFACE_NAMES = "interface-names"
    FALLBACK = "fallback"
    """Support for reaching starting tasks while their service has no healthy one."""
    RELEASES = "releases"
    """Support, as a manager, for keeping the releases of projects."""
    LIFECYCLE = "lifecycle"
    """Support for removing a project's volumes and, as a manager, for stopped services."""
    FILE_ARCHIVES = "file-archives"
    """Support for mounting the secrets of :mod:`swarm.docker.file_archive`."""
    ANONYMOUS_VOLUMES = "anonymous-volumes"
    """Support for passing a task's anonymous volumes to the next task of its slot."""
    KEPT_FILES = "kept-files"
    """Support for starting a task with the files of an earlier task's container."""
    PRIVATE_FILES = "private-files"
    """Support for private entries in archives, and for giving files to a container's user."""


SUPPORTED: Final = ",".join(sorted(set(Feature) - {Feature.STOP_LEASE}))
"""The value of the features label on nodes that run this release."""
