"""Types for the parts of an engine's container descriptions that we read.

They are dictionaries, because the API process passes all other fields on unchanged. Go writes an
empty map or list as ``null``, and Podman omits some, so use the functions here to read those.

Source: moby ``api/types/container`` and ``api/types/network``.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class EndpointJson(TypedDict):
    """A container's settings on one network. The IDs and addresses are empty until it has them."""

    NetworkID: str
    EndpointID: str
    MacAddress: str
    IPAddress: str
    IPPrefixLen: int
    GlobalIPv6Address: str
    GlobalIPv6PrefixLen: int
    IPAMConfig: NotRequired[dict[str, Any] | None]
    Aliases: NotRequired[list[str] | None]
    DNSNames: NotRequired[list[str] | None]
    Links: NotRequired[list[str] | None]
    DriverOpts: NotRequired[dict[str, str] | None]
    GwPriority: NotRequired[int]
    # Only dockerd's files have these.
    DesiredMacAddress: NotRequired[str]
    IPAMOperational: NotRequired[bool]


class PortBindingJson(TypedDict):
    """An address of the host at which a container's port is published."""

    HostIp: str
    HostPort: str


class NetworkSettingsJson(TypedDict, total=False):
    """A container's networking. A list of containers has only ``Networks``."""

    Networks: dict[str, EndpointJson] | None
    Ports: dict[str, list[PortBindingJson] | None] | None
    SandboxKey: str


class StateJson(TypedDict):
    """The state of a container's process."""

    Status: str
    Running: bool
    Paused: bool
    Restarting: bool
    Pid: int
    ExitCode: int
    Error: str
    StartedAt: str
    FinishedAt: str
    Health: NotRequired[dict[str, Any] | None]


class ContainerJson(TypedDict):
    """The fields that a container has both in a list and in an inspection."""

    Id: str
    HostConfig: dict[str, Any]
    Mounts: list[dict[str, Any]]
    NetworkSettings: NotRequired[NetworkSettingsJson | None]


class ListedContainer(ContainerJson):
    """An entry of ``GET /containers/json``, which neither waits for a container nor changes it."""

    Names: list[str]
    Created: int
    State: str
    Labels: dict[str, str] | None


class InspectedContainer(ContainerJson):
    """The response to ``GET /containers/ID/json``.

    That request waits while the engine is busy with the container. Docker 25 to 28 also copy the
    MAC address that the user has chosen into the container's ``Config``, and keep it there.
    """

    Name: str
    State: StateJson
    Config: dict[str, Any]


def endpoints_of(container: ContainerJson) -> dict[str, EndpointJson]:
    """Return a container's endpoints by network name. They are not copied."""
    return _settings_of(container).get("Networks") or {}


def sandbox_of(container: InspectedContainer) -> str:
    """Return the engine's path of a container's own network namespace, or "" if it has none."""
    return _settings_of(container).get("SandboxKey") or ""


def ports_of(container: InspectedContainer) -> dict[str, list[PortBindingJson]]:
    """Return the bindings of a container's ports, by names such as ``80/tcp``."""
    ports = _settings_of(container).get("Ports") or {}
    return {name: bindings or [] for name, bindings in ports.items()}


def _settings_of(container: ContainerJson) -> NetworkSettingsJson:
    return container.get("NetworkSettings") or {}
