"""New settings without an effect are refused, and stored ones are left alone."""

from dataclasses import replace

import pytest
from google.protobuf import any_pb2
from support.managers.scheduling.services import labelled

from manager.cluster.networks import create_network
from manager.cluster.policy import set_policy
from manager.cluster.services import create_service
from manager.rpc.service_requests import apply_create, apply_rollback, apply_update
from swarm import model
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import PROCESS_KIND
from swarm.errors import InvalidArgumentError
from swarm.settings.policy import ALLOW, MODE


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
        ({ALLOW: "none"}, {}, "is a label of a service"),
        ({"overswarm.multicast": "swarm"}, {}, "set it with --opt"),
        ({"overswarm.plan": "gold"}, {}, "no such setting"),
        ({}, {"overswarm.multicats": "off"}, "did you mean overswarm.multicast"),
    ],
)
def test_a_network_with_an_ineffective_label_is_refused(world, labels, options, advice):
    with pytest.raises(InvalidArgumentError, match=advice):
        network(world, "net", labels, options)
    network(world, "net", {MODE: "enforce", f"{ALLOW}.cache": "none"})


def test_a_connectivity_test_may_give_its_network_the_labels_of_its_service(world):
    """Compatibility with 0.13: its command does so."""
    network(world, "test", {"overswarm.connectivity": "", "overswarm.grace": "0"})
    assert world.store.view.networks.find("test")


def with_labels(**labels):
    return lambda spec: labelled(spec, labels)


def with_task(**messages):
    parts = {name: message.SerializeToString() for name, message in messages.items()}
    return lambda spec: replace(spec, task=replace(spec.task, **parts))


def with_container(**fields):
    return with_task(container=specs_pb2.ContainerSpec(image="app", **fields))


def with_resources(**fields):
    return with_task(resources=types_pb2.ResourceRequirements(**fields))


def without_image(spec):
    program = model.GenericRuntimeSpec(kind=PROCESS_KIND, payload=PROGRAM.SerializeToString())
    return replace(spec, task=replace(spec.task, container=None, generic=program))


PROGRAM = any_pb2.Any()
PROGRAM.Pack(scheduler_pb2.Process(argv=["true"]))
KEY = {"secret_id": "key", "secret_name": "key", "file": {"name": "key"}}
GPUS = {"discrete_resource_spec": {"kind": "gpu", "value": -1}}


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (with_labels(**{"overswarm.address": "berlin"}), "did you mean overswarm.address.SLOT"),
        (with_labels(**{"overswarm.vip": "gold"}), "'gold' is not an IP address"),
        (with_labels(**{"overswarm.discovery": "consul"}), "'early' or 'healthy'"),
        (with_labels(**{"overswarm.srv.name": "web"}), "not a port number"),
        (with_labels(**{"overswarm.health": "lax"}), "patient or strict"),
        (with_labels(**{"overswarm.interface-names": "eth"}), "use docker or default"),
        (with_labels(**{"overswarm.plan": "gold"}), "give your own labels another prefix"),
        (with_labels(**{"overswam.sticky": "true"}), "did you mean overswarm.sticky"),
        (with_labels(**{"overswarm.schedule.timeout": "1h"}), "add overswarm.schedule"),
        (with_container(labels={"overswarm.sticky": "true"}), "under deploy.labels"),
        (with_container(labels={"overswam.clients": "10.0.0.1"}), "under deploy.labels"),
        (with_container(secrets=[KEY, KEY]), "2 secrets have the conflicting target 'key'"),
        (with_task(restart=specs_pb2.RestartPolicy(delay={"seconds": -1})), "restart-delay"),
        (with_task(restart=specs_pb2.RestartPolicy(window={"seconds": -1})), "restart-window"),
        (with_resources(reservations={"nano_cpus": -1}), "reserve-cpu cannot be negative"),
        (with_resources(reservations={"memory_bytes": -1}), "reserve-memory cannot be negative"),
        (with_resources(reservations={"generic": [GPUS]}), "generic-resource cannot be negative"),
        (with_resources(swap_bytes={"value": 1}), "add --limit-memory"),
        (lambda spec: without_image(with_resources(swap_bytes={})(spec)), "swap 0 .* --image"),
        (lambda spec: without_image(with_resources(memory_swappiness={})(spec)), "swappiness 0"),
    ],
)
def test_a_setting_without_effect_is_refused_unless_it_is_stored(world, change, error):
    secret = model.SecretSpec(annotations=model.Annotations(name="key"), data=b"x")
    world.call(lambda tx: tx.create(model.Secret(id="key", spec=secret)))
    plain = with_container()(world.spec("web"))
    spec = change(plain)
    with pytest.raises(InvalidArgumentError, match=error):
        create(world, spec)
    world.call(lambda tx: create_service(tx, spec, service_id="web"))
    update(world, replace(spec, replicated=replace(spec.replicated, replicas=5)))
    assert world.store.view.services.require("web").spec.replicated.replicas == 5
    corrected = replace(world.store.view.services.require("web"), spec=plain, previous_spec=None)
    world.call(lambda tx: tx.update(corrected))
    with pytest.raises(InvalidArgumentError, match=error):
        update(world, spec)


@pytest.mark.parametrize(
    "change",
    [
        with_labels(**{"overswarm.plan": "gold"}),
        with_container(labels={"overswarm.plan": "gold"}),
        with_resources(swap_bytes={"value": 1}),
    ],
)
def test_the_previous_spec_can_be_deployed_again(world, change):
    plain = with_container()(world.spec("web"))
    world.call(lambda tx: create_service(tx, change(plain), service_id="web"))
    update(world, plain)
    update(world, change(plain))
    assert world.store.view.services.require("web").spec == change(plain)


def test_other_tools_labels_and_copies_on_the_containers_are_accepted(world):
    labels = {"overswarm.weight": "2", "dockerswarm.health": "on", "org.overswarm.address": "Rome"}
    create(world, labelled(with_container(labels=labels)(world.spec("web")), labels))
    assert world.store.view.services.require("web").spec.annotations.labels == labels
