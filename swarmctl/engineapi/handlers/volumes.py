"""Handlers for the ``/volumes`` requests that behave differently from engine to engine.

Since API 1.42, a prune removes only anonymous volumes unless it has the filter ``all``. Older
engines remove named ones, too, and so does Podman, whichever version it reports.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from swarm.docker.convert import Json, fields
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networking.network_filters import has_labels
from swarmctl.engineapi.parameters import format_filters, parse_filters
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import Response, answer

ONLY_ANONYMOUS: Final = (1, 42)

_GENERATED_NAME: Final = re.compile(r"[0-9a-f]{64}")
"""Pattern of anonymous volume names, for engines that do not mark such volumes."""

_BOOLEANS: Final = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}


async def create(call: Call) -> Response:
    body = await call.body(optional=True)
    if fields(body).get("clustervolumespec") is not None:  # an old engine would create a local one
        raise RefusedError(501, "cluster volumes are not supported: use a volume driver instead")
    return await call.ask_engine(body)


async def prune(call: Call) -> Response:
    filters = await _filters(call)
    facts = await call.engine.facts()
    gap = await call.gap()
    wants_all = _takes_all(filters) or call.version < ONLY_ANONYMOUS
    if facts.is_docker and gap.engine >= ONLY_ANONYMOUS:
        filters["all"] = ["true" if wants_all else "false"]
    elif not wants_all:
        return answer(await _prune_anonymous(call, filters))
    return await call.ask_engine(query=urlencode({"filters": format_filters(filters)}))


async def _filters(call: Call) -> dict[str, list[str]]:
    """Return the filters, which dockerd also accepts as a form in the body."""
    if call.exchange.head.header("Content-Type").startswith("application/x-www-form-urlencoded"):
        for name, value in parse_qsl((await call.exchange.read_body()).decode(errors="replace")):
            if name == "filters":
                return parse_filters(value)
    return call.filters(None)


def _takes_all(filters: dict[str, list[str]]) -> bool:
    """Remove the filter ``all``, and return its value."""
    values = filters.pop("all", None) or ["false"]
    if len(values) > 1 or values[0].lower() not in _BOOLEANS:
        raise RefusedError(400, "invalid filter 'all': give either true or false")
    return _BOOLEANS[values[0].lower()]


async def _prune_anonymous(call: Call, filters: dict[str, list[str]]) -> Json:
    if unknown := sorted(filters.keys() - {"label", "label!"}):
        raise RefusedError(400, f"invalid filter '{unknown[0]}'")
    query = urlencode({"filters": format_filters({"dangling": ["true"]})})
    names = [
        volume["Name"]
        for volume in await _volumes(call, f"/volumes?{query}")
        if _is_selected(volume, filters)
    ]
    usage = await _volumes(call, "/system/df") if names else []
    sizes = {volume["Name"]: (volume.get("UsageData") or {}).get("Size", 0) for volume in usage}
    deleted = []
    for name in names:
        status, _, _ = await call.engine.forward("DELETE", f"/volumes/{name}", None)
        if status < 300:  # fails if a container has started using the volume
            deleted.append(name)
    reclaimed = sum(max(sizes.get(name, 0), 0) for name in deleted)
    return {"VolumesDeleted": deleted, "SpaceReclaimed": reclaimed}


def _is_selected(volume: Json, filters: dict[str, list[str]]) -> bool:
    labels = volume.get("Labels") or {}
    excluded = filters.get("label!")
    return bool(
        _GENERATED_NAME.fullmatch(volume["Name"])
        and volume["Driver"] == "local"
        and not volume.get("Options")  # With options, its data is stored elsewhere.
        and has_labels(labels, filters.get("label", ()))
        and not (excluded and has_labels(labels, excluded))
    )


async def _volumes(call: Call, path: str) -> list[Any]:
    status, _, data = await call.engine.forward("GET", path, None)
    if status != 200:
        reason = data.decode(errors="replace").strip()
        raise RefusedError(status, f"the engine cannot list its volumes: {reason}")
    return json.loads(data).get("Volumes") or []
