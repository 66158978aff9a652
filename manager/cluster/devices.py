"""Validates services that use devices or privileges, and checks which nodes may run them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from manager.cluster.features import lacks
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import Annotations, NodeDescription, ServiceSpec, Task
from swarm.settings import devices


def check_devices(spec: ServiceSpec) -> None:
    access = devices.parse(spec.annotations.labels)
    if access != devices.NONE and spec.task.container is None:
        raise InvalidArgumentError(f"label {_label(access)} needs a service with an image")


def annotations_for_tasks(spec: ServiceSpec) -> Annotations:
    """Return a service's annotations with valid device labels, because agents refuse others."""
    keys = spec.annotations.labels.keys() & {devices.DEVICES, devices.PRIVILEGED}
    if not keys:
        return spec.annotations
    labels = dict(spec.annotations.labels)
    access = devices.parse_lenient(labels)
    if not access.devices:
        labels.pop(devices.DEVICES, None)
    if devices.PRIVILEGED in keys:
        labels[devices.PRIVILEGED] = str(access.privileged).lower()
    return replace(spec.annotations, labels=labels)


def has_access(spec: ServiceSpec, task: Task) -> bool:
    """Return whether a task has exactly the devices and privileges that its service asks for."""
    wanted = spec.annotations.labels
    actual = task.service_annotations.labels
    return devices.parse_lenient(wanted) == devices.parse_lenient(actual)


def why_not_offered(description: NodeDescription | None, labels: Mapping[str, str]) -> str:
    """Return why a node cannot provide the devices or privileges that ``labels`` request.

    The result is a phrase such as ``does not offer ...``, or empty if the node can.
    """
    access = devices.parse_lenient(labels)
    if access == devices.NONE:
        return ""
    if reason := lacks(description, Feature.DEVICES):
        return f"{reason}, which does not support label {_label(access)}"
    offer = description.engine.labels if description and description.engine else {}
    return access.why_refused(
        offer.get(devices.DEVICES, "").split(","), privileged=devices.PRIVILEGED in offer
    )


def has_lost_access(description: NodeDescription | None, task: Task) -> bool:
    """Return whether a task's node has stopped offering a device or privilege that it uses."""
    labels = task.service_annotations.labels
    if not why_not_offered(description, labels):
        return False
    return not lacks(description, Feature.DEVICES)


def _label(access: devices.Access) -> str:
    return devices.PRIVILEGED if access.privileged else devices.DEVICES
