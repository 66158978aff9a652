"""Compatibility with 0.4 and earlier: their leaders place a swarm image on any architecture."""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.images.reference import CONSTRAINT_PREFIX, IMAGES_LABEL, is_swarm_image, parse
from swarmctl.engineapi.request import Call


async def constrain_for_older_managers(call: Call, spec: specs_pb2.ServiceSpec) -> None:
    """Add a constraint for a service's swarm image if one is needed, and remove an outdated one."""
    constraints = spec.task.placement.constraints
    for constraint in list(constraints):
        if constraint.startswith(CONSTRAINT_PREFIX):
            constraints.remove(constraint)
    if not is_swarm_image(spec.task.container.image):
        return
    reference = parse(spec.task.container.image)
    managers = await call.daemon.nodes.list(roles=[types_pb2.NODE_ROLE_MANAGER])
    if any(IMAGES_LABEL not in node.description.engine.labels for node in managers):
        constraints.append(CONSTRAINT_PREFIX + reference.architecture)
