"""Gives a service's new spec the restrictions that survive a deployment or a rollback."""

from __future__ import annotations

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import ServiceSpec
from swarm.settings import kept_restrictions
from swarm.settings.kept_restrictions import FROM_FILE, Occasion
from swarmctl.deploy.model import ClusterState, StackService
from swarmctl.deploy.restriction_record import recorded_spec
from swarmctl.deploy.specs import copy_of, labels_of


def plan_restrictions(service: StackService, cluster: ClusterState, occasion: Occasion) -> None:
    """Note which restrictions a service's spec asks for, and add those that stay."""
    labels = labels_of(service.spec)
    service.occasion = occasion
    service.restrictions = _own(service.spec)
    if FROM_FILE not in labels:  # A release may have a stored spec in place of a file's.
        service.restrictions = kept_restrictions.from_file(service.restrictions)
    labels.update(service.restrictions)
    deployed = cluster.services.get(service.name)
    current = deployed.spec if deployed else recorded_spec(service.name, cluster)
    if current is not None and (clause := keep_restrictions(service, current)):
        service.not_restored.append(clause)


def keep_restrictions(service: StackService, deployed: specs_pb2.ServiceSpec) -> str:
    """Bring a service's restrictions up to date with ``deployed``, and say which ones stay."""
    if service.restrictions is None:
        return ""
    wanted = codec.decode(ServiceSpec, as_asked_for(service))
    current = codec.decode(ServiceSpec, deployed)
    kept = kept_restrictions.keep_restrictions(current, wanted, service.occasion)
    labels_of(service.spec).clear()
    labels_of(service.spec).update(kept_restrictions.with_record(kept.annotations.labels))
    return kept_restrictions.explain(service.name, service.restrictions, kept.annotations.labels)


def as_asked_for(service: StackService) -> specs_pb2.ServiceSpec:
    """Return a service's spec with only the restrictions of its file or release."""
    spec = copy_of(service.spec)
    if service.restrictions is not None:
        for key in _own(spec):
            del labels_of(spec)[key]
        labels_of(spec).update(service.restrictions)
    return spec


def has_new_record(spec: specs_pb2.ServiceSpec, deployed: specs_pb2.ServiceSpec) -> bool:
    """Return whether the file has taken over or given up a restriction that stays the same."""
    return labels_of(spec).get(FROM_FILE) != labels_of(deployed).get(FROM_FILE)


def _own(spec: specs_pb2.ServiceSpec) -> dict[str, str]:
    return {
        key: value
        for key, value in labels_of(spec).items()
        if key == FROM_FILE or kept_restrictions.family_of(key, value)
    }
