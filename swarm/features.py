"""The features that a node supports beyond Docker's.

Nodes report them in an engine label, such as ``fixed-addresses,multicast``. Docker engines report
none. The names are part of the protocol and never change.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

FEATURES_LABEL: Final = "overswarm.features"


class Feature(StrEnum):
    """An optional capability that Docker engines lack, and the previous release may lack."""

    PUBLISH_ADDRESSES = "publish-addresses"
    FIXED_ADDRESSES = "fixed-addresses"
    TASK_NAMES = "task-names"
    MULTICAST = "multicast"
    FLOATING_ADDRESSES = "floating-addresses"
    GATEWAYS = "gateways"
    POLICY = "policy"
    EXEC = "exec"
    IMAGES = "images"
    """Support for fetching swarm images."""
    DEVICES = "devices"
    CLIENT_LISTS = "client-lists"
    PORT_RANGES = "port-ranges"
    """Support for services with more than 1,024 ports, and for allowlists that name a range."""
    COMPOSE = "compose"
    """Support for the labels in :mod:`swarm.settings.compose`."""
    ONE_OFF = "one-off"
    """Support for the tasks of ``swarm service run``."""
    FALLBACK = "fallback"
    """Support for reaching starting tasks while their service has no healthy one."""
    FILE_ARCHIVES = "file-archives"
    """Support for mounting the secrets of :mod:`swarm.docker.file_archive`."""
    ANONYMOUS_VOLUMES = "anonymous-volumes"
    """Support for passing a task's anonymous volumes to the next task of its slot."""
    KEPT_FILES = "kept-files"
    """Support for starting a task with the files of an earlier task's container."""
    PRIVATE_FILES = "private-files"
    """Support for private entries in archives, and for giving files to a container's user."""

    # Compatibility with 0.13: its managers and clients still check for these names.
    SCHEDULING = "scheduling"
    MULTICAST_FLOWS = "multicast-flows"
    OUTBOUND_NAMES = "outbound-names"
    JOB_CONTROLS = "job-controls"
    BOOLEANS = "booleans"
    HANDOVER = "handover"
    WITNESS = "witness"
    SCHEDULER_LEASES = "scheduler-leases"
    BRIDGED_NETWORKS = "bridged-networks"
    LOW_VNIS = "low-vnis"
    INTERFACE_NAMES = "interface-names"
    RELEASES = "releases"
    LIFECYCLE = "lifecycle"


SUPPORTED: Final = ",".join(sorted(Feature))
"""The value of the features label on nodes that run this release."""
