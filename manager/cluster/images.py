"""Finds out which services use a swarm image, and which nodes may fetch, run or discard it."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.features import lacks
from manager.store import Transaction, View
from swarm.features import Feature
from swarm.images.reference import DISCARD_LABEL, IMAGES_LABEL, PREFIX, Reference, match
from swarm.model import NodeDescription, NodeSpec, TaskSpec, TaskState
from swarm.settings.label_values import is_on
from swarm.specs import container_of

_ENCODED_PREFIX: Final = PREFIX.encode()


def image_of(spec: TaskSpec) -> Reference | None:
    """Return a task's swarm image, or None if it has another image or none."""
    if _ENCODED_PREFIX not in (spec.container or b""):  # much faster than parsing
        return None
    return match(container_of(spec).image)


def images_in_use(view: View) -> dict[str, set[str]]:
    """Map references to the services whose current spec, previous spec or tasks use them."""
    users: dict[str, set[str]] = {}
    for service in view.services:
        specs = [service.spec.task]
        if service.previous_spec is not None:
            specs.append(service.previous_spec.task)
        for task in view.tasks.by_service(service.id):
            if task.status.state <= TaskState.RUNNING:
                specs.append(task.spec)
        distinct = {spec.container: spec for spec in specs}
        for spec in distinct.values():
            if image := image_of(spec):
                users.setdefault(str(image), set()).add(service.spec.annotations.name)
    return users


def needs_image(view: View, node_id: str, image: Reference) -> bool:
    """Return whether a node has an unfinished task with an image."""
    return any(
        task.status.state <= TaskState.RUNNING and image_of(task.spec) == image
        for task in view.tasks.by_node(node_id)
    )


def discards_images(spec: NodeSpec) -> bool:
    """Return whether a node's demotion is forced, and so does not wait for its images."""
    return is_on(spec.annotations.labels, DISCARD_LABEL)


def discard_images(tx: Transaction, node_id: str) -> None:
    """Force a node's pending demotion."""
    node = tx.nodes.require(node_id)
    if node.role is not node.spec.desired_role:
        labels = {**node.spec.annotations.labels, DISCARD_LABEL: "true"}
        annotations = replace(node.spec.annotations, labels=labels)
        tx.update(replace(node, spec=replace(node.spec, annotations=annotations)))


def why_unusable(description: NodeDescription | None, image: Reference | None) -> str:
    """Return why a node cannot fetch or run a swarm image, or an empty string if it can."""
    if image is None:
        return ""
    if reason := lacks(description, Feature.IMAGES):
        return f"{reason}, which cannot fetch images from the managers"
    labels = description.engine.labels if description and description.engine else {}
    if labels.get(IMAGES_LABEL) != image.architecture:
        return f"cannot run an image for {image.architecture}"
    return ""
