"""Gets an engine's description of the variant of an image that it really has."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any
from urllib.parse import quote, urlencode


def inspect_image(get: Callable[[str], Any], image: str) -> dict[str, Any]:
    """Return the description of an image. ``get`` fetches JSON from a path of the Docker API.

    Docker 29 describes the host's variant of a multi-platform image even if only another one was
    pulled, and leaves the platform and the config empty. This describes the pulled variant, as
    Docker 28 does. The platform may still be empty if the image lacks a layer.
    """
    path = f"/images/{quote(image, '/:@')}/json"
    description: dict[str, Any] = get(path)
    if description.get("Architecture") or not description.get("Descriptor"):
        return description
    for manifest in get(f"{path}?manifests=1").get("Manifests") or ():
        if manifest["Kind"] == "image" and manifest["Available"]:
            query = urlencode({"platform": json.dumps(manifest["ImageData"]["Platform"])})
            variant = get(f"{path}?{query}")
            # The engine cannot look an image up by the ID of a variant.
            return {**variant, "Id": description["Id"], "Descriptor": description["Descriptor"]}
    return description
