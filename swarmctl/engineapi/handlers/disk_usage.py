"""Handler for ``/system/df``, which adds the totals that engines before API 1.52 omit."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from swarm.docker.convert import Json
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import Response, answer

TOTALS: Final = (1, 52)

_ACTIVE: Final = frozenset({"running", "paused", "restarting"})


async def describe(call: Call) -> Response:
    answered = await call.ask_engine()
    if answered.status != 200 or not (await call.gap()).engine_lacks(TOTALS):
        return answered
    lists = json.loads(answered.body)
    result = totals(lists)
    if not call.flag("verbose"):
        result |= lists
    return answer(result)


def totals(lists: Json) -> Json:
    """Compute disk usage totals from the object lists in an older engine's response."""
    images = lists.get("Images") or []
    containers = lists.get("Containers") or []
    volumes = lists.get("Volumes") or []
    cache = lists.get("BuildCache") or []
    usages = [volume.get("UsageData") or {} for volume in volumes]
    image_usage = _usage(
        images,
        [image["Size"] - max(image.get("SharedSize", 0), 0) for image in images],
        [image.get("Containers", 0) > 0 for image in images],
    )
    return {
        "ImageUsage": {**image_usage, "TotalSize": lists.get("LayersSize", 0)},
        "ContainerUsage": _usage(
            containers,
            [container.get("SizeRw", 0) for container in containers],
            [container["State"] in _ACTIVE for container in containers],
        ),
        "VolumeUsage": _usage(
            volumes,
            [usage.get("Size", 0) for usage in usages],
            [usage.get("RefCount", 0) > 0 for usage in usages],
        ),
        "BuildCacheUsage": _usage(
            cache,
            [0 if record.get("Shared") else record.get("Size", 0) for record in cache],
            [bool(record.get("InUse")) for record in cache],
        ),
    }


def _usage(items: Sequence[Json], sizes: Sequence[int], in_use: Sequence[bool]) -> Json:
    sizes = [max(size, 0) for size in sizes]  # -1 is unknown
    return {
        "TotalCount": len(items),
        "ActiveCount": sum(in_use),
        "TotalSize": sum(sizes),
        "Reclaimable": sum(size for size, used in zip(sizes, in_use, strict=True) if not used),
        "Items": items,
    }
