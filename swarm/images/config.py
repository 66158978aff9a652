"""Reads an image's config, as the OCI image specification defines it."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from swarm.errors import WireError
from swarm.images.reference import ARCHITECTURE, DIGEST, architecture_of

MAX_CONFIG_BYTES: Final = 4 << 20


class ImageConfig(NamedTuple):
    """An image's platform, and the hexadecimal digests of its uncompressed layers, lowest first."""

    os: str
    architecture: str
    diff_ids: tuple[str, ...]


def parse_untrusted(data: bytes) -> ImageConfig:
    """Parse an image's config, or raise WireError."""
    try:
        config = json.loads(data)
        layers = config["rootfs"].get("diff_ids") or ()
        diff_ids = tuple(layer.removeprefix("sha256:") for layer in layers)
        architecture = architecture_of(config["architecture"])
        if ARCHITECTURE.fullmatch(architecture) and all(map(DIGEST.fullmatch, diff_ids)):
            return ImageConfig(str(config["os"]), architecture, diff_ids)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        pass
    raise WireError("the image's config has no valid platform or list of layers: rebuild the image")
