"""Stored data: labels that were stored unchecked."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, running
from support.managers.scheduling.services import labelled

from manager.cluster.service_spec import check_own_settings
from manager.cluster.services import update_service
from manager.cluster.stored_labels import check_changes
from swarm.errors import InvalidArgumentError
from swarm.settings import devices


def store_unchecked(world, spec, labels):
    deploy(world, spec)
    spec = labelled(spec, labels)
    world.call(lambda tx: tx.update(replace(tx.services.require("web"), spec=spec)))
    return spec


def update(world, spec):
    def build(tx):
        service = tx.services.require("web")
        check_changes(check_own_settings, spec, service.spec)
        update_service(tx, service, spec)

    world.call(build)
    world.run(30)


@pytest.mark.parametrize(
    "labels",
    [
        {"overswarm.sticky": "maybe"},
        {"overswarm.devices": "gpu", "overswarm.privileged": "partly"},
        {"overswarm.allow": "friends"},
        {"overswarm.vip": "10.0.0.999"},
    ],
)
def test_an_invalid_label_blocks_only_an_update_that_changes_it(world, labels):
    spec = store_unchecked(world, world.spec("web"), labels)
    update(world, replace(spec, replicated=replace(spec.replicated, replicas=2)))
    granted = [devices.parse(task.service_annotations.labels) for task in running(world)]
    assert granted == [devices.NONE] * 2
    changed = {key: f"{value}9" for key, value in labels.items()}
    for refused in (changed, {"overswarm.weight": "0"}):
        with pytest.raises(InvalidArgumentError, match=min(refused)):
            update(world, labelled(spec, refused))


def test_a_label_that_an_update_would_make_invalid_is_refused(world):
    labels = {"overswarm.address.1": "10.0.0.9", "overswarm.schedule": "0 3 * * *"}
    stored = labelled(world.spec("web"), labels)  # only jobs can have a schedule
    check_changes(check_own_settings, stored, stored)
    with pytest.raises(InvalidArgumentError, match="more than once"):
        check_changes(check_own_settings, labelled(stored, {"overswarm.vip": "10.0.0.9"}), stored)
