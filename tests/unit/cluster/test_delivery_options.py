"""Managers check the options for multicast, floating addresses and gateways."""

from __future__ import annotations

import pytest

from manager.cluster.addresses import allocate_addresses
from manager.cluster.networks import create_network
from manager.cluster.subnets import add_subnets
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import ConflictError, InvalidArgumentError, PreconditionError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import (
    Annotations,
    Driver,
    EngineDescription,
    IPAMConfig,
    IPAMOptions,
    NetworkSpec,
    Node,
    NodeDescription,
)
from swarm.release import version
from swarm.settings.network_options import MAX_ITEMS, MAX_RATE, Scope, parse_options

SUBNET = IPAMConfig(subnet="10.5.0.0/24", range="10.5.0.0/25")


def create(replicas, options, *configs, driver="overlay", **more):
    spec = NetworkSpec(
        annotations=Annotations(name="blue"),
        driver_config=Driver(
            name=driver, options={f"overswarm.{k}": v for k, v in options.items()}
        ),
        ipam=IPAMOptions(configs=configs),
        **more,
    )
    return replicas.transact(lambda tx: create_network(tx, spec, network_id="blue"))


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"multicast": "true"}, "'local', 'swarm' or 'off'"),
        ({"multicast": ""}, "'local', 'swarm' or 'off'"),
        ({"multicast.rate": "0"}, "from 1 to"),
        ({"multicast.rate": str(MAX_RATE + 1)}, "from 1 to"),
        ({"multicast.rate": "1; flush ruleset"}, "from 1 to"),
        ({"multicast.rate": "5", "multicast": "off"}, "no effect"),
        ({"floating": ""}, "expected 'ADDRESS'"),
        ({"floating": "10.5.0.9/24"}, "expected 'ADDRESS'"),
        ({"floating": "10.5.0.9 on"}, "expected 'ADDRESS'"),
        ({"floating": "fd00::9%eth0"}, "expected 'ADDRESS'"),
        ({"floating": "10.5.0.9, 10.5.0.9 on a"}, "twice"),
        ({"floating": "10.6.0.9"}, "none of the subnets"),
        ({"floating": "10.5.0.1"}, "gateway or broadcast address"),
        ({"floating": "10.5.0.255"}, "gateway or broadcast address"),
        ({"floating": ",".join(["10.5.0.9"] * (MAX_ITEMS + 1))}, f"at most {MAX_ITEMS}"),
        ({"routes": "192.168.0.0/24"}, "expected 'PREFIX via NAME'"),
        ({"routes": "192.168.0.0/24 via 10.5.0.999"}, "expected 'PREFIX via NAME'"),
        ({"routes": "192.168.0.1/24 via vpn"}, "host bits"),
        ({"routes": "192.168.0.0/24 via a, 192.168.0.0/24 via b"}, "twice"),
        ({"routes": "239.0.0.0/8 via vpn"}, "cannot be routed"),
        ({"routes": "10.5.0.128/25 via vpn"}, "inside subnet"),
        ({"routes": "fd00:9::/64 via vpn"}, "--ipv6"),
        ({"routes": "192.168.0.0/24 via fd00::9"}, "IPv4 address"),
        ({"routes": "192.168.0.0/24 via 10.6.0.9"}, "none of the subnets"),
        ({"routes": "192.168.0.0/24 via 10.5.0.9"}, "any container could get"),
        ({"routes": "192.168.0.0/24 via 10.5.0.9", "floating": "10.5.0.9"}, "on NAME"),
    ],
)
def test_invalid_values_are_refused(replicas, options, error):
    with pytest.raises(InvalidArgumentError, match=error):
        create(replicas, options, SUBNET)


@pytest.mark.parametrize("kind", [{"ingress": True}, {"driver": "macvlan"}])
def test_other_kinds_of_networks_refuse_the_options(replicas, kind):
    with pytest.raises(InvalidArgumentError, match="only for overlay networks"):
        create(replicas, {"multicast": "swarm"}, **kind)


def test_floating_addresses_bring_multicast_to_all_nodes_unless_the_user_says_otherwise():
    options = {"overswarm.floating": "10.5.0.9"}
    assert parse_options({}).scope is Scope.LOCAL
    assert parse_options(options).scope is Scope.SWARM
    assert parse_options(options | {"overswarm.multicast": "off"}).scope is Scope.OFF


def test_a_floating_address_is_never_allocated(replicas):
    routes = "0.0.0.0/0 via 10.5.0.2, 172.16.0.0/12 via 10.5.0.200"
    network = create(replicas, {"floating": "10.5.0.2 on vpn", "routes": routes}, SUBNET)
    assert replicas.transact(lambda tx: allocate_addresses(tx, network)) == ("10.5.0.3/24",)
    with pytest.raises(ConflictError, match="the reservation floating"):
        replicas.transact(lambda tx: allocate_addresses(tx, network, ["10.5.0.2"]))


def test_subnets_avoid_the_prefixes_of_gateways(replicas):
    network = create(replicas, {"routes": "10.0.0.0/23 via vpn, 10.0.3.0/25 via vpn"})
    grown = replicas.transact(
        lambda tx: add_subnets(tx, network, (IPAMConfig(subnet="0.0.0.0/24"),))
    )
    assert [each.subnet for each in grown.ipam.configs] == ["10.0.2.0/24", "10.0.4.0/24"]
    with pytest.raises(InvalidArgumentError, match="inside subnet"):
        replicas.transact(lambda tx: add_subnets(tx, network, (IPAMConfig(subnet="10.0.3.0/24"),)))


@pytest.mark.parametrize(
    "options",
    [
        {"multicast": "swarm"},
        {"multicast.rate": "5"},
        {"floating": "10.5.0.9"},
        {"routes": "::/0 via a"},
    ],
)
def test_nodes_that_cannot_honour_an_option_are_named(replicas, options):
    current = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
    for name, each in (("m1", current), ("w1", {})):
        description = NodeDescription(hostname=name, engine=EngineDescription(labels=each))
        node = Node(id=name, description=description)
        replicas.transact(lambda tx, node=node: tx.create(node))
    with pytest.raises(PreconditionError, match=r"option overswarm.* \(w1 runs a Docker engine\)"):
        create(replicas, options, SUBNET, ipv6_enabled=True)
    create(replicas, {}, SUBNET)
