"""Validates and applies the service specs that clients send, for real requests and for plans."""

from __future__ import annotations

from manager.cluster.networks import prepare_networks
from manager.cluster.new_settings import check_new_rules, check_new_settings
from manager.cluster.service_spec import MAX_SPEC, check_docker_settings, check_own_settings
from manager.cluster.services import create_service, roll_back_service, update_service
from manager.cluster.stored_labels import check_changes
from manager.cluster.writers import check_writers
from manager.store import Transaction
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import InvalidArgumentError
from swarm.model import Service, ServiceSpec


def read_service_spec(message: specs_pb2.ServiceSpec) -> ServiceSpec:
    """Decode an untrusted spec, and check the settings that Docker also has."""
    if message.ByteSize() > MAX_SPEC:
        raise InvalidArgumentError(f"the service spec is larger than {MAX_SPEC} bytes")
    spec = codec.decode(ServiceSpec, message)
    check_docker_settings(spec)
    return spec


def apply_create(tx: Transaction, spec: ServiceSpec, service_id: str) -> None:
    """Check the remaining settings of a spec, and create its service."""
    check_new_settings(spec)
    check_own_settings(spec)
    prepare_networks(tx, spec)
    create_service(tx, spec, service_id=service_id)
    check_new_rules(tx, spec)
    check_writers(tx, service_id)


def apply_update(
    tx: Transaction, service: Service, spec: ServiceSpec, *, keeps_previous: bool = False
) -> None:
    """Check the remaining settings of a spec that have changed, and update its service."""
    check_new_settings(spec, service)
    check_changes(check_own_settings, spec, service.spec)
    prepare_networks(tx, spec)
    update_service(tx, service, spec, keeps_previous=keeps_previous)
    check_new_rules(tx, spec, service.spec)
    check_writers(tx, service.id, service)


def apply_rollback(tx: Transaction, service: Service) -> None:
    """Revert a service to its previous spec, unless another project has taken over its data."""
    roll_back_service(tx, service)
    check_writers(tx, service.id, service)
