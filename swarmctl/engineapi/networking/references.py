"""Finds the network that a client means by an ID, a name or an ID prefix, for all routes."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from swarm.api.docker.swarmkit import objects_pb2
from swarm.contract import SHORT_ID
from swarm.docker.convert import Json
from swarm.docker.network_copies import ENGINE_DRIVER, original_name
from swarm.errors import InvalidArgumentError
from swarm.util.lookup import lookup
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networking.known_networks import KnownNetworks, known_networks
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.specs.objects import is_node_local
from swarmctl.engineapi.upstream.engine_state import EngineDownError

_FULL_ID: Final = re.compile(r"[0-9a-z]{25}|[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedNetwork:
    """A network of the swarm or of the engine, with the ID and name that clients see.

    Attributes:
        stored: the swarm's description, if it is the swarm's and this node knows it.
        in_engine: the engine's description of the network or of its copy, if it was needed.
        is_hidden: whether one of the engine's own networks has the same name.
    """

    id: str
    name: str
    stored: objects_pb2.Network | None = None
    in_engine: Json | None = None
    is_hidden: bool = False

    @property
    def is_overlay(self) -> bool:
        if self.stored is not None:
            return not is_node_local(self.stored)
        return self.in_engine is not None and _is_copy(self.in_engine)

    @property
    def is_of_swarm(self) -> bool:
        return self.stored is not None or self.is_overlay

    def engine_name(self) -> str:
        """Return the name under which the engine has this network, or soon will.

        Raises:
            RefusedError: that name leads to another network.
        """
        if self.in_engine is not None:
            return str(self.in_engine["Name"])
        if self.is_hidden:
            raise RefusedError(
                409,
                f"network with name {self.name} already exists on this host, and is not the"
                " swarm's: remove the local network, so that containers can use the swarm's",
            )
        return self.name


async def resolve_network(
    call: Call, text: str, known: KnownNetworks | None = None, *, for_container: bool = False
) -> ResolvedNetwork | None:
    """Find a network by full ID, name or unique ID prefix, each among the engine's and the swarm's.

    If both have a name, containers get the engine's network. Other requests get the swarm's if this
    node lists it. The other side is asked only if necessary, because either may be slow or down.

    Args:
        call: the request.
        text: the reference.
        known: the swarm's networks that match it, if the caller has them.
        for_container: whether the network is for a standalone container.

    Raises:
        InvalidArgumentError: the prefix is ambiguous.
    """
    name = None if _FULL_ID.fullmatch(text) else text
    if known is not None and not for_container:
        for network in known.networks:
            if network.id == text or network.spec.annotations.name == name:
                return _of_swarm(network, ())
    engine = await _engine_networks(call, text, None if for_container else known)
    if known is None:
        for local in engine:
            if for_container and (local["Id"] == text or local["Name"] == name):
                return _of_engine(local)
        known = await known_networks(call, [text])
    candidates = list(_candidates(known, engine, for_container=for_container))
    named = [candidate for candidate in candidates if candidate.name == text]
    candidates = [each for each in candidates if each not in named[1:]]
    if found := lookup("network", text, candidates, lambda each: (each.id, each.name)):
        return found
    # The engine's own socket shows the IDs and names of the copies.
    copy = lookup("network", text, engine, lambda local: (local["Id"], local["Name"]))
    if copy is None:
        return None
    found = _of_engine(copy)
    if not found.is_overlay:
        return found
    known = await known_networks(call, [found.id])
    matching = (each for each in (*known.networks, *known.attachable) if each.id == found.id)
    return replace(found, stored=next(matching, None))


def is_about_swarm(call: Call) -> bool:
    """Return whether a request can only mean the swarm's networks."""
    return call.query.get("scope") == "swarm" or call.path.startswith("/services")


async def _engine_networks(call: Call, text: str, known: KnownNetworks | None) -> list[Json]:
    """List the engine's networks. If it is down, fail unless the reference is to the swarm's."""
    ids = [network.id for network in known.networks] if known else []
    is_short_id = len(text) >= SHORT_ID and any(full.startswith(text) for full in ids)
    if not is_short_id and not is_about_swarm(call):
        return await call.engine.get("/networks") or []
    with contextlib.suppress(EngineDownError):
        async with call.engine.optional():
            return await call.engine.get("/networks") or []
    return []


def _candidates(
    known: KnownNetworks, engine: Sequence[Json], *, for_container: bool
) -> Iterator[ResolvedNetwork]:
    """Yield every network once, in the order that decides between equal names."""
    listed = [_of_swarm(network, engine) for network in known.networks]
    unlisted = [_of_swarm(network, engine) for network in known.attachable]
    taken = {each.in_engine["Id"] for each in listed + unlisted if each.in_engine}
    rest = [_of_engine(local) for local in engine if local["Id"] not in taken]
    own = [each for each in rest if not each.is_overlay]
    # Without the managers, a copy may be all that this node knows of a network.
    copies = [each for each in rest if each.is_overlay and not known.from_managers]
    copies.sort(key=ResolvedNetwork.engine_name)
    preferred = own + listed if for_container else listed + own
    seen = set()
    for candidate in preferred + unlisted + copies:
        if candidate.id not in seen:
            seen.add(candidate.id)
            yield candidate


def _of_swarm(network: objects_pb2.Network, engine: Sequence[Json]) -> ResolvedNetwork:
    name = network.spec.annotations.name
    driver = network.driver_state.name if is_node_local(network) else ENGINE_DRIVER
    same_name = next((local for local in engine if local["Name"] == name), None)
    is_copy = same_name is not None and same_name["Driver"] == driver
    return ResolvedNetwork(
        id=network.id,
        name=name,
        stored=network,
        in_engine=same_name if is_copy else None,
        is_hidden=same_name is not None and not is_copy,
    )


def _of_engine(local: Json) -> ResolvedNetwork:
    if _is_copy(local):
        name = original_name(local["Name"])
        return ResolvedNetwork(id=swarm_id(local), name=name, in_engine=local)
    return ResolvedNetwork(id=local["Id"], name=local["Name"], in_engine=local)


def _is_copy(local: Json) -> bool:
    return bool(local["Driver"] == ENGINE_DRIVER)


def swarm_id(copy: Json) -> str:
    """Extract the swarm's network ID from the engine's JSON for a copy."""
    return str((copy["IPAM"]["Options"] or {}).get("network") or copy["Id"])


async def engine_names(call: Call, texts: Iterable[str]) -> dict[str, str]:
    """Map the references to swarm networks among a filter's values to the engine's names."""
    names = {}
    for text in texts:
        with contextlib.suppress(InvalidArgumentError):  # The engine matches all with the prefix.
            found = await resolve_network(call, text, for_container=True)
            if found is not None and found.is_of_swarm and not found.is_hidden:
                names[text] = found.engine_name()
    return names
