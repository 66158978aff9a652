"""Derives all that the agent knows about a standalone container from Docker's description of it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import structlog

from agent.networks.attachment import MAX_ALIASES, MAX_LINKS, MAX_NAME
from swarm.contract import SHORT_ID
from swarm.docker.containers import EndpointJson, InspectedContainer, endpoints_of
from swarm.settings.policy import OUTBOUND

log = structlog.get_logger(component="engines")

_NEVER: Final = "0001-"
"""How ``StartedAt`` begins for a container that has never run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Container:
    """A Docker container that is connected to swarm networks.

    Attributes:
        id: 64 hex digits.
        name: the container's name, without Docker's leading slash.
        aliases: additional DNS names, by endpoint ID.
        priorities: the ``gw-priority`` setting, by endpoint ID.
        links: the (alias, name) pairs of ``--link``, by endpoint ID.
        link_aliases: the aliases of its links on all networks, including the engine's own.
        is_new: whether it has never run.
    """

    id: str
    name: str
    aliases: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    priorities: Mapping[str, int] = field(default_factory=dict)
    links: Mapping[str, tuple[tuple[str, str], ...]] = field(default_factory=dict)
    link_aliases: tuple[str, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    is_new: bool = False

    def fields_of(self, endpoint_id: str) -> dict[str, Any]:
        """Return the fields of an endpoint's ``Attachment`` that the engine determines."""
        return {
            "container_name": self.name,
            "labels": {key: value for key, value in self.labels.items() if key != OUTBOUND},
            "aliases": self.aliases[endpoint_id],
            "links": self.links[endpoint_id],
            "link_aliases": self.link_aliases,
            "priority": self.priorities[endpoint_id],
        }


def read_container(container: InspectedContainer) -> Container:
    """Parse the engine's description of a container."""
    name = str(container["Name"]).removeprefix("/")
    container_id = str(container["Id"])
    aliases = {}
    priorities = {}
    links = {}
    link_aliases: set[str] = set()
    for endpoint in endpoints_of(container).values():
        endpoint_id = str(endpoint["EndpointID"])
        aliases[endpoint_id] = _read_aliases(name, container_id, endpoint)
        priorities[endpoint_id] = int(endpoint.get("GwPriority") or 0)
        links[endpoint_id] = _read_links(name, endpoint.get("Links") or ())
        link_aliases.update(alias for alias, _ in links[endpoint_id])
    return Container(
        id=container_id,
        name=name[:MAX_NAME],
        aliases=aliases,
        priorities=priorities,
        links=links,
        link_aliases=tuple(sorted(link_aliases)),
        labels=dict(container["Config"]["Labels"] or {}),
        is_new=container["State"]["StartedAt"].startswith(_NEVER),
    )


def _read_aliases(name: str, container_id: str, endpoint: EndpointJson) -> tuple[str, ...]:
    # Older engines list the short ID as an alias, newer ones keep all names in DNSNames.
    names = dict.fromkeys([*(endpoint.get("Aliases") or ()), *(endpoint.get("DNSNames") or ())])
    known = {name, container_id[:SHORT_ID]}
    # No DNS query can ask for a longer name.
    aliases = [str(alias) for alias in names if len(alias.encode()) <= MAX_NAME]
    aliases = [alias for alias in aliases if alias not in known]
    if len(aliases) > MAX_ALIASES:
        log.warning("aliases.too_many", container=name, limit=MAX_ALIASES)
    return tuple(aliases[:MAX_ALIASES])


def _read_links(container: str, texts: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Parse links of the forms ``NAME[:ALIAS]`` and ``/NAME:/CONTAINER/ALIAS``.

    Source: moby ``opts/opts.go``, ``ParseLink``.
    """
    links = {}
    for text in texts:
        name, _, alias = text.partition(":")
        alias = alias.rpartition("/")[2] if name.startswith("/") else alias or name
        if alias and max(len(name), len(alias)) <= MAX_NAME:
            links[alias] = name.removeprefix("/")
    if len(links) > MAX_LINKS:
        log.warning("links.too_many", container=container, limit=MAX_LINKS)
    return tuple(links.items())[:MAX_LINKS]
