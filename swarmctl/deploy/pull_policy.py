"""Interprets a service's ``pull_policy``, which decides between the registry and this node.

Source: docker/compose, ``mustPull`` in ``pkg/compose/pull.go``.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import Final

from swarm.docker.convert import Json
from swarm.util.durations import DAY, SECOND, UNITS, parse_duration

_PERIODS: Final = {"daily": "every_1d", "weekly": "every_1w"}
_UNITS: Final = {**UNITS, "d": DAY, "w": 7 * DAY}
_HUB: Final = re.compile(r"(?:(?:index\.)?docker\.io/)?(?:library/)?")


def never_pulls(service: Json) -> bool:
    """Return whether a service's image can only come from this node."""
    policy = service.get("pull_policy")
    return policy == "never" or "image" not in service or (policy == "build" and "build" in service)


def builds_first(service: Json, *, has_source: bool) -> bool:
    """Return whether a service with ``build`` is built without asking the registry.

    Without a policy, a deployment is like ``docker compose up --build``, provided that the source
    is here.
    """
    return never_pulls(service) or ("pull_policy" not in service and has_source)


def period_of(service: Json) -> float | None:
    """Return the seconds after which a periodic policy pulls again, or None for other policies."""
    policy: str = service.get("pull_policy", "")
    policy = _PERIODS.get(policy, policy)
    if not policy.startswith("every_"):
        return None
    return parse_duration(policy.removeprefix("every_"), _UNITS) / SECOND


def is_due(service: Json, local: Json | None, now: datetime) -> bool:
    """Return whether to look for a newer image. ``local`` describes this node's copy, if any."""
    period = period_of(service)
    if period is None:
        return service.get("pull_policy") == "always"
    pulled_at = ((local or {}).get("Metadata") or {}).get("LastTagTime")
    if not pulled_at:
        return True
    age = now - datetime.fromisoformat(pulled_at)
    return age.total_seconds() > period


def pulled_digests(image: str, local: Json) -> list[str]:
    """Return the digests under which an image's own repository may have this node's copy."""
    name = image.rpartition(":")[0] if ":" in image.rpartition("/")[2] else image
    digests = []
    for entry in local.get("RepoDigests") or ():
        repository, _, digest = entry.partition("@")
        if _HUB.sub("", repository, count=1) == _HUB.sub("", name, count=1):
            digests.append(digest)
    return digests
