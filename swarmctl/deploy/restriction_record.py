"""Remembers the restrictions that commands have set on a service, while it is not deployed.

Each such service gets a config. That is not part of the stack, so ``swarm compose down`` leaves it.
Its data is a service spec with only the ports and the restrictions. This module does no I/O.
"""

from __future__ import annotations

import hashlib

from swarm.api.docker.swarmkit.specs_pb2 import ConfigSpec, ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import Annotations, EndpointSpec
from swarm.settings.kept_restrictions import FROM_FILE, restrictions, set_by_commands
from swarmctl.deploy.model import ClusterState, FileName
from swarmctl.deploy.specs import labels_of


def record_name(service: str) -> FileName:
    digest = hashlib.sha256(service.encode()).hexdigest()[:8]
    return FileName("config", f"{service[:41]}-{digest}.restrictions")


def record_spec(spec: ServiceSpec) -> ConfigSpec | None:
    """Return the config for a service, or None if its file has set all of its restrictions."""
    labels = labels_of(spec)
    if not set_by_commands(labels):
        return None
    kept = ServiceSpec(endpoint=EndpointSpec(ports=spec.endpoint.ports))
    labels_of(kept).update(restrictions(labels))
    if FROM_FILE in labels:
        labels_of(kept)[FROM_FILE] = labels[FROM_FILE]
    name = record_name(spec.annotations.name).name
    return ConfigSpec(annotations=Annotations(name=name), data=kept.SerializeToString())


def recorded_spec(service: str, cluster: ClusterState) -> ServiceSpec | None:
    """Return the ports and restrictions that a removed service had, if they were recorded."""
    record = cluster.files.get(record_name(service))
    return ServiceSpec.FromString(record.spec.data) if record else None
