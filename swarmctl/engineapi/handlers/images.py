"""The parts of the Engine API that concern swarm images."""

from __future__ import annotations

from typing import Final

from swarm.images.reference import PREFIX, parse
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import Response, answer

DISTRIBUTION: Final = "/distribution/"


def is_lookup(method: str, path: str) -> bool:
    """Return whether a request asks a registry about a swarm image."""
    return method == "GET" and path.startswith(DISTRIBUTION + PREFIX) and path.endswith("/json")


async def look_up(call: Call) -> Response:
    """Answer in place of a registry when a client pins a swarm image.

    The response names no platform. Clients would copy it into the spec, where it would outlast a
    change to an image for another architecture.
    """
    reference = parse(call.path.removeprefix(DISTRIBUTION).removesuffix("/json"))
    descriptor = {
        "mediaType": "application/vnd.oci.image.config.v1+json",
        "digest": f"sha256:{reference.digest}",
    }
    return answer({"Descriptor": descriptor, "Platforms": []})
