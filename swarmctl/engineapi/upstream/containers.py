"""Looks a container up for a handler's own use, without the side effects of an inspection."""

from __future__ import annotations

import json
import re
from typing import Final

from swarm.docker.containers import ListedContainer
from swarmctl.engineapi.upstream.host import HostEngine

_REFERENCE: Final = re.compile(r"/?[\w.-]+", re.ASCII)
_ID_PREFIX: Final = re.compile(r"[0-9a-f]{1,64}")
_ID_LENGTH: Final = 64


async def find_container(engine: HostEngine, text: str) -> ListedContainer | None:
    """Find a container by full ID, name or unique ID prefix, in that order, as the engine does."""
    if not _REFERENCE.fullmatch(text):
        return None
    searches = [{"name": [f"^/?{re.escape(text.removeprefix('/'))}$"]}]
    if _ID_PREFIX.fullmatch(text):
        searches.insert(0 if len(text) == _ID_LENGTH else 1, {"id": [text]})
    for filters in searches:
        found: list[ListedContainer] | None
        found = await engine.get("/containers/json", all="1", filters=json.dumps(filters))
        if found and len(found) == 1:
            return found[0]
    return None
