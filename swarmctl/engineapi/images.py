"""The parts of the Engine API that concern swarm images."""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.images.reference import CONSTRAINT_PREFIX, IMAGES_LABEL, PREFIX, is_swarm_image, parse
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.responses import Response, answer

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


async def constrain_for_older_managers(call: Call, spec: specs_pb2.ServiceSpec) -> None:
    """Add a constraint for a service's swarm image if one is needed, and remove an outdated one.

    Compatibility with 0.4 and earlier: such a leader would place the tasks on any node.
    """
    constraints = spec.task.placement.constraints
    for constraint in list(constraints):
        if constraint.startswith(CONSTRAINT_PREFIX):
            constraints.remove(constraint)
    if not is_swarm_image(spec.task.container.image):
        return
    reference = parse(spec.task.container.image)
    managers = await call.daemon.list("node", roles=[types_pb2.NODE_ROLE_MANAGER])
    if any(IMAGES_LABEL not in node.description.engine.labels for node in managers):
        constraints.append(CONSTRAINT_PREFIX + reference.architecture)
