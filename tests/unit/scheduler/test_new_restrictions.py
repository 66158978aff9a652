"""New rules are refused on a network without a policy mode, and stored ones are left alone."""

from dataclasses import replace

import pytest
from support.managers.scheduling.services import labelled

from manager.cluster.networks import create_network
from manager.cluster.policy import set_policy
from manager.cluster.services import create_service
from manager.rpc.service_requests import apply_create, apply_rollback, apply_update
from swarm import model
from swarm.errors import InvalidArgumentError
from swarm.settings.policy import ALLOW, MODE
from swarm.specs import container_of


def network(world, name, labels=None, options=None):
    spec = model.NetworkSpec(
        annotations=model.Annotations(name=name, labels=labels or {}),
        driver_config=model.Driver(name="overlay", options=options or {}),
    )
    world.call(lambda tx: create_network(tx, spec, network_id=name))


def ruled(world, *networks, rules="80 from api"):
    spec = labelled(world.spec("web"), {ALLOW: rules})
    configs = tuple(model.NetworkAttachmentConfig(target=name) for name in networks)
    return replace(spec, task=replace(spec.task, networks=configs))


def create(world, spec):
    world.call(lambda tx: apply_create(tx, spec, "web"))


def update(world, spec):
    world.call(lambda tx: apply_update(tx, tx.services.require("web"), spec))


@pytest.mark.parametrize("mode", ["open", "audit", "enforce"])
def test_every_network_of_a_rule_needs_a_mode(world, mode):
    network(world, "back", {MODE: "enforce"})
    network(world, "front")
    spec = ruled(world, "back", "front")
    with pytest.raises(InvalidArgumentError, match="swarm network update --policy enforce front"):
        create(world, spec)
    with pytest.raises(InvalidArgumentError, match="swarm network update --policy enforce front"):
        world.call(lambda tx: set_policy(tx, "front", "", {"cache": "none"}))
    world.call(lambda tx: set_policy(tx, "front", mode, {"cache": "none"}))
    create(world, spec)


def test_a_bridged_network_must_be_declared_open(world):
    network(world, "lan", options={"overswarm.l2": "true"})
    with pytest.raises(InvalidArgumentError, match="swarm network update --policy open lan"):
        create(world, ruled(world, "lan"))
    world.call(lambda tx: set_policy(tx, "lan", "open", {}))
    create(world, ruled(world, "lan"))


def test_a_rule_needs_an_overlay_network(world):
    with pytest.raises(InvalidArgumentError, match="only on overlay networks"):
        create(world, ruled(world))


def test_a_rule_that_only_declares_a_port_public_needs_one_enforcing_network(world):
    network(world, "back", {MODE: "enforce"})
    network(world, "front")
    port = model.PortConfig(target_port=80, publish_mode=model.PublishMode.HOST)
    endpoint = model.EndpointSpec(ports=(port,))
    with pytest.raises(InvalidArgumentError, match="has no policy"):
        create(world, replace(ruled(world, "front", rules="80 from any"), endpoint=endpoint))
    create(world, replace(ruled(world, "back", "front", rules="80 from any"), endpoint=endpoint))


def test_stored_rules_block_only_a_change_of_the_rules_or_a_new_network(world):
    network(world, "old")
    network(world, "new")
    network(world, "strict", {MODE: "enforce"})
    spec = ruled(world, "old")
    world.call(lambda tx: create_service(tx, spec, service_id="web"))
    update(world, replace(spec, replicated=replace(spec.replicated, replicas=5)))
    for refused in (ruled(world, "old", "new"), ruled(world, "old", rules="none")):
        with pytest.raises(InvalidArgumentError, match="has no policy"):
            update(world, refused)
    previous = ruled(world, "old", "strict")
    update(world, previous)
    update(world, ruled(world, "strict"))
    world.call(lambda tx: apply_rollback(tx, tx.services.require("web")))
    assert world.store.view.services.require("web").spec == previous


@pytest.mark.parametrize(
    ("labels", "options", "advice"),
    [
        ({f"{ALLOW}.cache": "none"}, {}, f"add the label {MODE}=enforce"),
        ({"overswam.policy": "enforce"}, {}, f"did you mean {MODE}"),
        ({"overswarm.policies": "on"}, {}, f"did you mean {MODE}"),
        ({"overswarm.clients": "10.0.0.0/8"}, {}, "is a label of a service"),
        ({}, {MODE: "strict"}, "is a label of a network"),
    ],
)
def test_a_network_with_an_ineffective_restriction_is_refused(world, labels, options, advice):
    with pytest.raises(InvalidArgumentError, match=advice):
        network(world, "net", labels, options)
    network(world, "net", {MODE: "enforce", f"{ALLOW}.cache": "none"})


def test_a_stored_service_with_useless_labels_can_be_scaled(world):
    spec = ruled(world)
    container = container_of(spec.task)
    container.labels["overswam.clients"] = "10.0.0.1"
    spec = replace(spec, task=replace(spec.task, container=container.SerializeToString()))
    world.call(lambda tx: create_service(tx, spec, service_id="web"))
    update(world, replace(spec, replicated=replace(spec.replicated, replicas=5)))
    assert world.store.view.services.require("web").spec.replicated.replicas == 5
