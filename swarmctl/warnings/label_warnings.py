"""Finds labels that have no effect, and explains why.

Managers refuse most of them in new input, so these are stored ones, or those of a file to check.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import SCHEDULER_LABEL
from swarm.errors import InvalidArgumentError
from swarm.settings import addressing, allowlists
from swarm.settings.ineffective_labels import label_errors
from swarm.settings.label_spelling import correction, meant_setting
from swarm.settings.labels import PREFIX, Label, Place, find


class IgnoredLabel(NamedTuple):
    """A label that has no effect, and the warning about it.

    ``is_mistake`` is false for a setting that does not currently apply, and for a copy of a
    service's label on its containers.
    """

    key: str
    warning: str
    is_mistake: bool


def ignored_service_labels(spec: specs_pb2.ServiceSpec) -> Iterator[IgnoredLabel]:
    labels = spec.annotations.labels
    yield from unknown_labels(labels, Place.SERVICE)
    refused = dict(label_errors(labels, Place.SERVICE))
    for key in sorted(labels):
        label = find(key, Place.SERVICE)
        if label is None:
            continue
        if reason := _why_idle(label, key, spec):
            yield IgnoredLabel(key, f"label {key[:80]} has no effect: {reason}", key in refused)
    of_containers = spec.task.container.labels
    for ignored in unknown_labels(of_containers, None, "the container label"):
        is_copy = labels.get(ignored.key) == of_containers[ignored.key]
        if is_copy:
            yield ignored._replace(is_mistake=False)
        else:
            yield ignored


def ignored_network_labels(spec: specs_pb2.NetworkSpec) -> Iterator[IgnoredLabel]:
    """Yield the ignored labels and driver options."""
    # Compatibility with 0.13: its 'swarm connectivity' gives the network its service's labels.
    if "overswarm.connectivity" not in spec.annotations.labels:
        yield from unknown_labels(spec.annotations.labels, Place.NETWORK)
    options = {key.lower(): value for key, value in spec.driver_config.options.items()}
    yield from unknown_labels(options, Place.NETWORK_OPTION, "the option")


def unknown_labels(
    labels: Mapping[str, str], place: Place | None, kind: str = "label"
) -> Iterator[IgnoredLabel]:
    """Yield the labels that resemble Overswarm settings, but are not valid in ``place``.

    If ``place`` is None, no setting is valid.
    """
    for key, value in sorted(labels.items()):
        if place and find(key, place):
            continue
        meant = meant_setting(key, value)
        if meant or key.lower().startswith(PREFIX):
            shown = repr(key[:80]) if " " in key else key[:80]
            reason = correction(key, value, meant, place) if meant else "there is no such setting"
            yield IgnoredLabel(key, f"{kind} {shown} has no effect: {reason}", is_mistake=True)


def _why_idle(label: Label, key: str, spec: specs_pb2.ServiceSpec) -> str:
    labels = spec.annotations.labels
    is_for_ports = addressing.is_publish_key(key) or label.key == allowlists.CLIENTS
    if is_for_ports and not spec.endpoint.ports:
        return "the service publishes no port"
    if label.for_scheduler and SCHEDULER_LABEL in labels:
        return "the service has an external scheduler"
    if label.needs and label.needs not in labels:
        return f"the service has no label {label.needs}"
    if not label.is_setting(key, labels[key]):
        try:
            label.parse(key, labels[key])
        except InvalidArgumentError as error:
            return str(error).removeprefix(f"label {key[:80]}: ")
    return ""
