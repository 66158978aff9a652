"""Automatic subnets avoid what the nodes reach."""

from __future__ import annotations

import itertools
from ipaddress import IPv4Network, ip_network

import pytest
from support.store.replicas import Replicas

from manager.cluster.ingress import create_first_ingress
from manager.cluster.networks import create_network
from manager.cluster.subnets import address_pools, grow_network
from swarm.errors import ExhaustedError
from swarm.model import (
    Annotations,
    Cluster,
    EngineDescription,
    IPAMFamily,
    Network,
    NetworkSpec,
    Node,
    NodeDescription,
    NodeStatus,
)
from swarm.settings.routes import (
    MAX_ROUTES,
    ROUTES_LABEL,
    HostRoute,
    decode_routes,
    encode_routes,
    node_routes,
    overlap_warning,
)


def add_node(replicas: Replicas, name: str, routes: str, address: str = "") -> None:
    description = NodeDescription(engine=EngineDescription(labels={ROUTES_LABEL: routes}))
    node = Node(id=name, description=description, status=NodeStatus(addr=address))
    replicas.transact(lambda tx: tx.create(node))


def create(replicas: Replicas, name: str = "net") -> Network:
    spec = NetworkSpec(annotations=Annotations(name=name))
    return replicas.transact(lambda tx: create_network(tx, spec, network_id=name))


def subnets(network: Network) -> list[str]:
    assert network.ipam is not None
    return [each.subnet for each in network.ipam.configs]


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        (["10.0.0.0/16"], "10.1.0.0/24"),
        (["10.0.0.0/16", "192.168.0.0/24,~10.1.0.0/16"], "10.2.0.0/24"),
        (["~10.0.0.77/32"], "10.0.1.0/24"),
        (["~10.0.0.0/8", "10.0.0.0/20,~10.0.16.0/24"], "10.0.17.0/24"),  # nothing is outside the /8
        (["nonsense,,~,10.0.0.0/24,fd00::/8"], "10.0.1.0/24"),
    ],
)
def test_routes_of_all_nodes_are_avoided(
    replicas: Replicas, labels: list[str], expected: str
) -> None:
    for number, label in enumerate(labels):
        add_node(replicas, f"n{number}", label)
    assert subnets(create(replicas)) == [expected]


def test_the_address_of_a_docker_engine_is_avoided(replicas: Replicas) -> None:
    add_node(replicas, "engine", "", "10.0.0.5")
    assert subnets(create(replicas)) == ["10.173.0.0/24"]


def lan(subnet: str, interface: str = "eth0") -> HostRoute:
    return HostRoute(ip_network(subnet), interface, direct=True)


@pytest.mark.parametrize(
    ("routes", "pool", "expected"),
    [
        ([lan("10.0.5.0/24")], "10.0.0.0/8", "10.173.0.0/24"),
        ([lan("10.128.0.1/32", "ens4")], "10.0.0.0/8", "10.173.0.0/24"),
        ([lan("10.173.9.0/24"), lan("10.174.9.0/24", "br-lan")], "10.0.0.0/8", "10.175.0.0/24"),
        (
            [lan("10.173.9.0/24"), HostRoute(ip_network("10.0.0.0/8"))],
            "10.0.0.0/8",
            "10.174.0.0/24",
        ),
        ([lan("10.128.0.0/9")], "10.0.0.0/8", "10.0.0.0/24"),
        ([lan("192.168.5.0/24")], "10.0.0.0/8", "10.0.0.0/24"),
        ([lan("10.88.0.0/16", "podman0")], "10.0.0.0/8", "10.0.0.0/24"),
        ([HostRoute(ip_network("10.8.0.0/24"), "tun0")], "10.0.0.0/8", "10.0.0.0/24"),
        ([lan("172.24.5.0/24")], "172.24.0.0/14", "172.25.0.0/24"),
        ([lan("10.0.5.0/24")], "10.20.0.0/16", "10.20.0.0/24"),
        ([lan("10.0.0.0/24")], "10.0.0.0/17", "10.0.1.0/24"),  # the user has chosen this site
    ],
)
@pytest.mark.parametrize("is_first", [True, False])
def test_the_surroundings_of_a_lan_are_avoided(replicas, routes, pool, expected, is_first) -> None:
    replicas.transact(lambda tx: tx.create(Cluster(id="c", default_address_pool=(pool,))))
    label = encode_routes(routes)
    if is_first:
        network = replicas.transact(
            lambda tx: create_first_ingress(tx, "in", routes=label, ipv6=False)
        )
    else:
        add_node(replicas, "n", label, "192.0.2.1")
        network = create(replicas)
    assert subnets(network) == [expected]


def test_the_first_ingress_network_avoids_the_advertised_address(replicas: Replicas) -> None:
    ingress = replicas.transact(
        lambda tx: create_first_ingress(tx, "in", routes="", ipv6=False, address="10.173.4.4")
    )
    assert subnets(ingress) == ["10.174.0.0/24"]


def test_a_network_keeps_its_subnet_when_a_node_joins_and_grows_elsewhere(replicas) -> None:
    network = create(replicas)
    add_node(replicas, "n", "@nonsense,@fd00::/16", "10.0.5.10")
    grown = replicas.transact(lambda tx: grow_network(tx, network))
    assert subnets(grown) == ["10.0.0.0/24", "10.173.0.0/24"]


def test_a_new_swarm_refuses_a_pool_inside_the_lan_with_a_remedy(replicas: Replicas) -> None:
    with pytest.raises(ExhaustedError, match=r"routes into it, such as 10.0.0.0/8.*addr-pool"):
        replicas.transact(
            lambda tx: create_first_ingress(tx, "in", routes="10.0.0.0/8", ipv6=False)
        )


def test_a_running_swarm_uses_a_pool_inside_the_lan_but_does_not_grow_into_it(replicas) -> None:
    add_node(replicas, "n", "10.0.0.0/8", "10.0.0.5")
    network = create(replicas)
    assert subnets(network) == ["10.173.0.0/24"]
    with pytest.raises(ExhaustedError):
        replicas.transact(lambda tx: grow_network(tx, network))


@pytest.mark.parametrize(
    ("label", "address", "named"),
    [
        ("10.0.0.0/16,10.1.0.0/16", "", "10.0.0.0/16"),
        ("", "10.0.0.9", "10.0.0.9/32"),
        (
            ",".join(f"~10.0.0.{i}/32" for i in range(9)),
            "",
            "10.0.0.0/32, 10.0.0.1/32, 10.0.0.2/32",
        ),
        ("10.0.1.0/24", "192.0.2.1", ""),
    ],
)
def test_a_node_that_joins_later_causes_a_warning(replicas, label, address, named) -> None:
    network = create(replicas)
    add_node(replicas, "n", label, address)
    expected = (
        f"network net overlaps the hosts' route to {named},"
        " so its containers cannot reach outside addresses in 10.0.0.0/24"
    )
    assert overlap_warning(network, node_routes(replicas.view.nodes)) == (named and expected)


def test_the_first_ingress_network_avoids_the_first_node_and_can_grow(replicas: Replicas) -> None:
    ingress = replicas.transact(
        lambda tx: create_first_ingress(tx, "in", routes="10.0.0.0/16", ipv6=True)
    )
    assert [each[:2] for each in subnets(ingress)] == ["10", "fd"]
    add_node(replicas, "n", "10.0.0.0/16,10.1.1.0/24")
    grown = replicas.transact(lambda tx: grow_network(tx, ingress))
    assert subnets(grown)[::2] == ["10.1.0.0/24", "10.1.2.0/24"]


def test_a_host_with_many_routes_reports_wider_ones() -> None:
    many = [HostRoute(ip_network(f"10.{i}.{2 * j}.0/24")) for i in range(9) for j in range(50)]
    lan = HostRoute(ip_network("192.168.1.0/24"), direct=True)
    reported = decode_routes(encode_routes([*many, lan, HostRoute(ip_network("fd00::/64"))]))
    assert lan in reported
    assert len(reported) <= MAX_ROUTES + 1
    assert all(any(each.overlaps(route.target) for each in reported) for route in many)
    assert not any(each.overlaps(IPv4Network("10.10.0.0/16")) for each in reported)


def test_the_local_networks_of_engines_are_avoided_in_both_ip_versions(replicas: Replicas) -> None:
    (pool,), _ = address_pools(replicas.view, IPAMFamily.IPV6)
    first, second = itertools.islice(pool.subnets(new_prefix=64), 2)
    add_node(replicas, "n", encode_routes((), [ip_network("10.0.0.0/24"), first]))
    spec = NetworkSpec(annotations=Annotations(name="net"), ipv6_enabled=True)
    network = replicas.transact(lambda tx: create_network(tx, spec, network_id="net"))
    assert subnets(network) == ["10.0.1.0/24", str(second)]
