"""The findings of ``swarm migrate check``, to which the managers' and the agent's code add."""

from __future__ import annotations

from enum import StrEnum


class Code(StrEnum):
    """The category of a finding. Scripts rely on it; ``docs/reference/faults.md`` explains each."""

    UNSUPPORTED = "unsupported"
    UNSETTLED = "unsettled"
    MANAGER_UNREACHABLE = "manager-unreachable"
    NOT_LEADER = "not-leader"
    LOCAL_TASKS = "local-tasks"
    LOCAL_DATA = "local-data"
    STAYS_WITH_DATA = "stays-with-data"
    KERNEL = "kernel"
    MOUNT_POINT = "mount-point"
    BAD_CHOICE = "bad-choice"
    FIREWALL = "firewall"
    OVERLAP = "overlap"
    BRIDGED = "bridged"
    ROUTED = "routed"
    UNINSPECTED = "uninspected"
    NEEDS_BRIDGE = "needs-bridge"
    API_ACCESS = "api-access"
    ENGINE_SETTING = "engine-setting"
    NETWORK_ID = "network-id"
    DIFFERENT = "different"


class Loss(StrEnum):
    """A protection that a migration would end. It stops unless the user accepts that."""

    ENCRYPTION = "encryption"
    AUTHORIZATION = "authorization"
    FIREWALL = "firewall"
