"""Recognizes an image that another machine has built again from the same files.

Compose labels each image with its own version, so the digests differ although the content does not.
"""

from __future__ import annotations

from typing import Final

from swarm.docker.convert import Json
from swarm.images.reference import architecture_of

_COMPOSE_LABELS: Final = "com.docker.compose."


def is_rebuild(image: Json, earlier: Json, platform: str) -> bool:
    """Return whether two inspected images have the same files and settings for ``platform``.

    An engine describes only one part of a multi-platform image, so any other counts as changed.
    """
    architecture, _, variant = platform.lower().removeprefix("linux").lstrip("/").partition("/")
    if architecture and architecture_of(architecture) != image.get("Architecture"):
        return False
    if variant and variant != (image.get("Variant") or variant):
        return False
    return bool(image.get("RootFS")) and _content(image) == _content(earlier)


def _content(image: Json) -> list[object]:
    config = dict(image.get("Config") or {})
    config.pop("Image", None)  # the classic builder's previous step
    labels = config.pop("Labels", None) or {}
    own = {key: value for key, value in labels.items() if not key.startswith(_COMPOSE_LABELS)}
    return [config, own, *map(image.get, ("RootFS", "Os", "Architecture", "Variant"))]
