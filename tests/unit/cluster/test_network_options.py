"""Options and subnets as users write them, and the networks that exist on every engine."""

from __future__ import annotations

import pytest

from manager.cluster.network_spec import is_encrypted
from manager.cluster.networks import create_network, prepare_networks, remove_network
from swarm.docker.predefined import PREDEFINED
from swarm.errors import InvalidArgumentError, PermissionDeniedError, PreconditionError
from swarm.model import (
    Annotations,
    Driver,
    EndpointSpec,
    IPAMConfig,
    IPAMOptions,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)

BRIDGE, HOST = PREDEFINED


def create(replicas, **fields):
    spec = NetworkSpec(annotations=Annotations(name="blue"), **fields)
    replicas.transact(lambda tx: create_network(tx, spec, network_id="blue"))
    return replicas.view.networks.require("blue")


def overlay(**options):
    return Driver(name="overlay", options=options)


def use(replicas, *targets, **fields):
    networks = tuple(NetworkAttachmentConfig(target=each) for each in targets)
    spec = ServiceSpec(task=TaskSpec(networks=networks), **fields)
    replicas.transact(lambda tx: prepare_networks(tx, spec))


@pytest.mark.parametrize(
    ("options", "encrypted"),
    [({"Encrypted": "true"}, True), ({"ENCRYPTED": ""}, True), ({"Encrypted": "False"}, False)],
)
def test_options_match_in_any_case(replicas, options, encrypted):
    assert is_encrypted(create(replicas, driver_config=overlay(**options))) is encrypted


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"driver_config": overlay(encrypt="true")}, "no option 'encrypt'"),
        ({"driver_config": overlay(ancrypted="")}, "would not be encrypted"),
        ({"driver_config": overlay(encrypted="false", Encrypted="true")}, "would not be encrypted"),
        ({"driver_config": overlay(**{"overswarm.policy": "enforce"})}, "is a label"),
    ],
)
def test_protection_that_would_have_no_effect_is_refused(replicas, fields, message):
    with pytest.raises(InvalidArgumentError, match=message):
        create(replicas, **fields)


def test_host_bits_in_a_subnet_are_dropped(replicas):
    config = IPAMConfig(subnet="10.5.0.1/24", range="10.5.0.129/25")
    (allocated,) = create(replicas, ipam=IPAMOptions(configs=(config,))).ipam.configs
    assert (allocated.subnet, allocated.range) == ("10.5.0.0/24", "10.5.0.128/25")


def test_a_node_local_network_has_either_settings_or_their_source(replicas):
    driver = Driver(name="macvlan", options={"parent": "eth0"})
    with pytest.raises(PermissionDeniedError, match="depends on a configuration network"):
        create(replicas, driver_config=driver, network="settings")
    network = create(replicas, driver_config=Driver(name="macvlan"), network="settings")
    assert (network.spec.network, network.ipam.configs) == ("settings", ())


def test_a_predefined_network_is_stored_once_and_stays(replicas):
    use(replicas, "blue")
    assert not replicas.view.networks.all()
    use(replicas, HOST.id)
    use(replicas, "host")
    use(replicas, "bridge", "blue")
    assert {each.id for each in replicas.view.networks.all()} == {BRIDGE.id, HOST.id}
    with pytest.raises(PreconditionError, match="pre-defined"):
        replicas.transact(lambda tx: remove_network(tx, HOST.id))


def test_the_host_network_excludes_other_networks_and_the_routing_mesh(replicas):
    with pytest.raises(InvalidArgumentError, match="other networks"):
        use(replicas, "host", "blue")
    with pytest.raises(InvalidArgumentError, match="routing mesh"):
        use(replicas, "host", endpoint=EndpointSpec(ports=(PortConfig(target_port=80),)))
