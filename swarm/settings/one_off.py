"""The label that marks the job of ``swarm service run``, and names the service that it copies.

The job lacks that service's labels, because a proxy such as Traefik would send it requests.
Templates and network policies take them from this label instead.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Final

ONE_OFF_LABEL: Final = "overswarm.one-off"


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The service that a one-off task copies, and the slot whose volumes it mounts."""

    service_id: str
    name: str
    slot: int
    labels: Mapping[str, str]
    container_labels: Mapping[str, str]

    def __str__(self) -> str:
        """Return the value of :data:`ONE_OFF_LABEL`."""
        return json.dumps(asdict(self), separators=(",", ":"), ensure_ascii=False)


def origin_of(labels: Mapping[str, str]) -> Origin | None:
    """Return what a job with these labels copies, or None if it is not a one-off job."""
    if ONE_OFF_LABEL not in labels:
        return None
    try:
        origin = Origin(**json.loads(labels[ONE_OFF_LABEL]))
        values = (*origin.labels.values(), *origin.container_labels.values())
    except (ValueError, TypeError, AttributeError, RecursionError):
        return None
    has_strings = all(isinstance(text, str) for text in (origin.service_id, origin.name, *values))
    return origin if has_strings and isinstance(origin.slot, int) else None
