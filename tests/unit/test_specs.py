"""Typed access to the parts of a spec that are stored as bytes."""

import pytest

from swarm import specs
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.errors import WireError
from swarm.model import DiscreteGenericResource, ServiceSpec, TaskSpec

SECOND = 1_000_000_000


def test_absent_parts_have_dockers_defaults():
    policy, update = specs.restart_policy_of(TaskSpec()), specs.update_config_of(ServiceSpec())
    assert (policy.after_success, policy.after_failure, policy.delay) == (True, True, 5 * SECOND)
    assert (update.parallelism, update.failure_action, update.monitor) == (1, "pause", 5 * SECOND)


def test_an_empty_part_is_not_an_absent_one():
    assert not specs.restart_policy_of(TaskSpec(restart=b"")).after_failure
    assert specs.update_config_of(ServiceSpec(rollback=b""), rollback=True).parallelism == 0


def test_resources_include_generic_ones():
    gpus = {"discrete_resource_spec": {"kind": "gpu", "value": 2}}
    message = types_pb2.ResourceRequirements(reservations={"generic": [gpus]}, swap_bytes={})
    found = specs.resources_of(TaskSpec(resources=message.SerializeToString()))
    (reserved,) = found.reservations.generic
    assert reserved.discrete_resource_spec == DiscreteGenericResource(kind="gpu", value=2)
    assert (found.swap_bytes, found.memory_swappiness) == (0, None)


def test_changing_a_container_does_not_affect_other_callers():
    spec = TaskSpec(container=specs_pb2.ContainerSpec(image="nginx").SerializeToString())
    specs.container_of(spec).image = "other"
    assert specs.container_of(spec).image == "nginx"


def test_malformed_bytes_are_a_wire_error():
    with pytest.raises(WireError, match="not a Placement message"):
        specs.placement_of(TaskSpec(placement=b"\xff"))
