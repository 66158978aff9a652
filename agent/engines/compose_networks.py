"""Keeps a Compose project from taking a network of the swarm for one of its own.

The engine has a copy of every attachable network, and Compose uses any network that has the name
it wants. Its containers do not show whether that was intended, but they name the project's files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from agent.engines.descriptions import Container
from swarm.docker.compose_labels import compose_project
from swarm.docker.host_storage import Get
from swarm.docker.network_copies import name_is_taken, original_name
from swarm.errors import InvalidArgumentError, PreconditionError

MAX_FILE: Final = 2**20
"""Maximum size of a Compose file that is read, in bytes."""

_FILES_LABEL: Final = "com.docker.compose.project.config_files"


async def check_network(get: Get, container: Container, network_id: str) -> None:
    """Check a container that is joining a copy. One that has run before always may.

    Raises:
        PreconditionError: its project defines a network of that name, which is not external.
    """
    if not container.is_new:
        return
    name = original_name((await get(f"/networks/{network_id}"))["Name"])
    if await asyncio.to_thread(_is_own, name, container.labels):
        raise PreconditionError(name_is_taken(name))


def _is_own(name: str, labels: Mapping[str, str]) -> bool:
    """Return whether a project's files show that it would create a network of this name."""
    paths = [Path(text) for text in labels.get(_FILES_LABEL, "").split(",")]
    try:
        definitions = _definitions(map(_read, paths))
    except (OSError, ValueError, InvalidArgumentError):  # Compose may run on another machine.
        return False
    own = set()
    external = set()
    for key, settings in definitions.items():
        flag = settings.get("external", "false")
        if str(flag).lower() == "false":
            own.add(str(settings.get("name") or f"{compose_project(labels)}_{key}"))
        else:
            external.add(str(settings.get("name") or _mapping(flag).get("name") or key))
    return name in own and not any(_may_mean(text, name) for text in external)


def _may_mean(text: str, name: str) -> bool:
    start, variable, _ = text.partition("$")
    return name.startswith(start) if variable else name == text


def _read(path: Path) -> dict[str, Any]:
    from swarm.docker import compose_yaml  # Most daemons never need the YAML library.

    if not path.is_absolute() or not path.is_file() or path.stat().st_size > MAX_FILE:
        raise InvalidArgumentError(f"{path} is not a Compose file")
    return _mapping(compose_yaml.load(path.read_bytes()))


def _definitions(documents: Iterable[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Merge the networks of a project's files."""
    definitions: dict[str, dict[str, Any]] = {}
    includes_files = False
    for document in documents:
        includes_files |= "include" in document
        for key, settings in _mapping(document.get("networks")).items():
            definitions.setdefault(key, {}).update(_mapping(settings))
    if not includes_files:  # Those may define it.
        definitions.setdefault("default", {})
    return definitions


def _mapping(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
