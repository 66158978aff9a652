"""Warns of an update that changes how a service runs by leaving out a label."""

from __future__ import annotations

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import PAUSED_LABEL, STICKY_LABEL
from swarm.model import ServiceSpec
from swarm.settings.label_values import is_on
from swarm.settings.local_data import is_sticky


def unstick_warnings(old: specs_pb2.ServiceSpec, new: specs_pb2.ServiceSpec) -> list[str]:
    if not is_on(old.annotations.labels, STICKY_LABEL) or STICKY_LABEL in new.annotations.labels:
        return []
    if is_sticky(codec.decode(ServiceSpec, new)):
        return []
    name = old.annotations.name
    return [f"service {name} is no longer sticky: its tasks can move to nodes without their data"]


def resume_warnings(old: specs_pb2.ServiceSpec, new: specs_pb2.ServiceSpec) -> list[str]:
    if not is_on(old.annotations.labels, PAUSED_LABEL) or PAUSED_LABEL in new.annotations.labels:
        return []
    return [f"the schedule of {new.annotations.name} resumes: its stack file lacks {PAUSED_LABEL}"]
