"""Converts Docker's system information into a node's labels, plugins and resources.

This module does no I/O.

Source: moby ``daemon/cluster/executor/container/executor.go``, ``Describe``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from swarm.errors import WireError
from swarm.model import (
    DiscreteGenericResource,
    EngineDescription,
    GenericResource,
    NamedGenericResource,
    NodeDescription,
    PluginDescription,
    Resources,
)

_PLUGIN_TYPES: Final = ("Volume", "Network", "Authorization", "Log")
_CAPABILITIES: Final = {"volumedriver": "Volume", "networkdriver": "Network", "logdriver": "Log"}


def engine_facts(info: Mapping[str, Any], plugins: Sequence[Mapping[str, Any]]) -> NodeDescription:
    """Build a node description from Docker's ``/info`` and ``/plugins`` responses.

    Raises WireError if they are malformed.
    """
    try:
        labels = dict(label.split("=", 1) for label in info.get("Labels") or () if "=" in label)
        installed = sorted(set(_plugins(info, plugins)))
        generic = tuple(map(_generic, info.get("GenericResources") or ()))
        resources = Resources(
            nano_cpus=int(info.get("NCPU") or 0) * 1_000_000_000,
            memory_bytes=int(info.get("MemTotal") or 0),
            generic=generic,
        )
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise WireError(f"the engine's description is malformed: {error!r}") from error
    return NodeDescription(
        resources=resources,
        engine=EngineDescription(
            engine_version=str(info.get("ServerVersion") or ""),
            labels=labels,
            plugins=tuple(PluginDescription(type=kind, name=name) for kind, name in installed),
        ),
    )


def data_paths(info: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the directories where an engine may store data, given its ``/info`` response."""
    root = str(info.get("DockerRootDir") or "")
    paths = (root, f"{root}/volumes", f"{root}/containers") if root else ()
    # With containerd's image store, images and layers are outside Docker's directory.
    has_store = "io.containerd.snapshotter" in str(info.get("DriverStatus"))
    return (*paths, "/var/lib/containerd") if has_store else paths


def _plugins(
    info: Mapping[str, Any], plugins: Sequence[Mapping[str, Any]]
) -> Iterator[tuple[str, str]]:
    for kind in _PLUGIN_TYPES:
        for name in (info.get("Plugins") or {}).get(kind) or ():
            yield kind, str(name)
    for plugin in plugins:
        for interface in plugin["Config"]["Interface"]["Types"] or ():
            prefix, _, capability = interface.partition("/")[0].rpartition(".")
            if prefix == "docker" and plugin["Enabled"]:
                yield _CAPABILITIES.get(capability, capability), str(plugin["Name"])


def _generic(resource: Mapping[str, Any]) -> GenericResource:
    if named := resource.get("NamedResourceSpec"):
        spec = NamedGenericResource(kind=str(named["Kind"]), value=str(named["Value"]))
        return GenericResource(named_resource_spec=spec)
    counted = resource["DiscreteResourceSpec"]
    amount = DiscreteGenericResource(kind=str(counted["Kind"]), value=int(counted.get("Value", 0)))
    return GenericResource(discrete_resource_spec=amount)
