"""A service's spec that a client reads and sends back changes nothing."""

import pytest

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.convert import from_json, to_json
from swarmctl.engineapi.specs.service_specs import (
    drop_default_update,
    restore_unchanged,
    with_defaults,
)

CONTAINER = {"container": {"image": "nginx"}}
HIDDEN = {"image": "nginx", "pull_options": {"registry_auth": "a"}, "healthcheck": {"timeout": {}}}
STORED = {
    "plain": {"task": CONTAINER},
    "hidden fields": {"task": {"container": HIDDEN}, "update": {"monitor": {}}},
    "networks of an old client": {"task": CONTAINER, "networks": [{"target": "blue"}]},
}


@pytest.fixture(params=STORED)
def stored(request):
    return specs_pb2.ServiceSpec(replicated={"replicas": 1}, **STORED[request.param])


@pytest.fixture(params=[False, True], ids=["as stored", "with defaults"])
def sent(request, stored):
    shown = with_defaults(stored) if request.param else stored
    return from_json(specs_pb2.ServiceSpec, to_json(shown))


def test_an_unchanged_spec_is_the_stored_one(stored, sent):
    assert restore_unchanged(sent, stored)
    assert sent == stored


def test_scaling_keeps_the_tasks(stored, sent):
    sent.replicated.replicas = 3
    assert restore_unchanged(sent, stored)
    assert (sent.task, sent.networks) == (stored.task, stored.networks)
    assert sent.replicated.replicas == 3


def test_a_change_of_the_tasks_is_kept(stored, sent):
    sent.task.container.stop_grace_period.seconds = 11
    assert not restore_unchanged(sent, stored)
    assert sent.task.container.stop_grace_period.seconds == 11


@pytest.mark.parametrize(
    ("mode", "parallelism", "is_kept"),
    [
        ("replicated_job", 1, False),
        ("global_job", 1, False),
        ("replicated_job", 2, True),  # for the managers to refuse
        ("replicated", 1, True),
    ],
)
def test_a_job_loses_only_the_default_update_config(mode, parallelism, is_kept):
    spec = with_defaults(specs_pb2.ServiceSpec(task=CONTAINER, **{mode: {}}))
    spec.update.parallelism = parallelism
    drop_default_update(spec)
    assert spec.HasField("update") == is_kept
