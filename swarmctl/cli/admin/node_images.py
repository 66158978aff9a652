"""Warns about the swarm images that are at risk after a manager was demoted."""

from __future__ import annotations

from swarm.errors import SwarmError
from swarm.images.reference import is_swarm_image, parse
from swarmctl.cli.api import Api
from swarmctl.cli.printing.output import Row
from swarmctl.cli.views import hostname


def image_warnings(api: Api, host: str | None) -> list[str]:
    """Return a warning for each image in use that none of the remaining managers has yet."""
    try:
        services, nodes = api.get("/services", "/nodes")
        if not any(map(_uses_swarm_image, services)):
            return []
        from swarm.api.overswarm.v1.images_pb2 import ListImagesRequest  # loads gRPC
        from swarm.client import connect

        with connect(host) as client:
            images = client.images.ListImages(ListImagesRequest()).images
    except SwarmError:  # This node was demoted, which has copied its images away.
        return []
    staying = {hostname(node) for node in nodes if node["Spec"]["Role"] == "manager"}
    warnings = []
    for image in images:
        if not image.services or staying.intersection(image.managers):
            continue
        subject = f"image {parse(image.reference).name} of {', '.join(image.services)}"
        if image.managers:
            warnings.append(
                f"{subject} is still only on {', '.join(image.managers)}; unless it is forced, the"
                " demotion takes effect once 'swarm image ls' shows another copy"
            )
        else:
            warnings.append(
                f"no reachable manager has {subject}: push it again, and keep the disks of former"
                " managers until then"
            )
    return warnings


def _uses_swarm_image(service: Row) -> bool:
    specs = (service["Spec"], service.get("PreviousSpec") or service["Spec"])
    containers = (spec["TaskTemplate"].get("ContainerSpec", {}) for spec in specs)
    return any(is_swarm_image(container.get("Image", "")) for container in containers)
