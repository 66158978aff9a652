"""What this node reports about its container engine: labels, plugins and generic resources.

The last answer is kept on disk. Managers stop tasks whose constraints no longer hold, so a node must not lose its
labels while its engine restarts, or because it boots before its engine.

Source: moby ``daemon/cluster/executor/container/executor.go``, ``Describe``.
"""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import structlog

from agent.engines.detect import find_engine
from agent.member.state import StateDirectory
from swarm.errors import SwarmError, WireError
from swarm.model import (
    DiscreteGenericResource,
    EngineDescription,
    GenericResource,
    NamedGenericResource,
    NodeDescription,
    PluginDescription,
    Resources,
)

ASK_SECONDS: Final = 10.0
"""Time between two questions to Docker, whose labels and plugins can change while it runs."""

LOOK_SECONDS: Final = 2.0
"""Time between two attempts while there is no engine, or it does not answer."""

_PLUGIN_TYPES: Final = ("Volume", "Network", "Authorization", "Log")
_CAPABILITIES: Final = {"volumedriver": "Volume", "networkdriver": "Network", "logdriver": "Log"}

log = structlog.get_logger(component="engine")


def engine_facts(info: Mapping[str, Any], plugins: Sequence[Mapping[str, Any]]) -> NodeDescription:
    """Convert Docker's answers to ``/info`` and ``/plugins``; raise WireError if they are malformed."""
    try:
        labels = dict(each.split("=", 1) for each in info.get("Labels") or () if "=" in each)
        found = sorted(set(_plugins(info, plugins)))
        generic = tuple(map(_generic, info.get("GenericResources") or ()))
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise WireError(f"the engine's description is malformed: {error!r}") from error
    return NodeDescription(
        resources=Resources(generic=generic),
        engine=EngineDescription(
            labels=labels,
            plugins=tuple(PluginDescription(type=kind, name=name) for kind, name in found),
        ),
    )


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


class EngineWatcher:
    """Follows the engine of this host; ``chosen`` is the daemon's option ``--engine``.

    Attributes:
        facts: the parts of the node's description that come from the engine.
    """

    def __init__(self, chosen: Path | None, state_dir: StateDirectory) -> None:
        self._chosen = chosen
        self._state_dir = state_dir
        self._podman: Path | None = None
        self.facts = state_dir.load_engine()

    @property
    def present(self) -> bool:
        """Whether there is an engine to run images."""
        return find_engine(self._chosen) is not None

    async def run(self) -> None:
        """Keep ``facts`` current until cancelled."""
        while True:
            has_answered = await self.refresh()
            await asyncio.sleep(ASK_SECONDS if has_answered else LOOK_SECONDS)

    async def refresh(self) -> bool:
        """Ask the engine; return whether it answered."""
        path = find_engine(self._chosen)
        if path is None:
            return False
        try:
            facts = self.facts if path == self._podman else await self._ask(path)
            if facts != self.facts:
                self.facts = facts
                self._state_dir.save_engine(facts)
        except (SwarmError, ValueError) as error:
            log.debug("engine.undescribed", reason=str(error))
            return False
        return True

    async def _ask(self, path: Path) -> NodeDescription:
        # Hosts without an engine never load the HTTP library.
        client = await asyncio.to_thread(importlib.import_module, "swarm.docker.client")
        engine = client.Engine(path)
        try:
            if "Libpod-Api-Version" in await engine.ping():
                # Podman has no labels or generic resources, and accepts drivers that it does not list.
                self._podman = path
                return NodeDescription()
            info = await engine.call("GET", "/info")
            return engine_facts(info, await engine.call("GET", "/plugins") or ())
        finally:
            await engine.close()
