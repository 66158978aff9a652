"""Networks that get more subnets while they are in use."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.store.replicas import Replicas

from manager.cluster.addresses import allocate_addresses
from manager.cluster.networks import create_network, remove_network
from manager.cluster.nodes import assign_ingress_address
from manager.cluster.subnets import add_subnets
from manager.store import Transaction
from swarm.contract import VNI_OPTION
from swarm.errors import (
    ConflictError,
    ExhaustedError,
    InvalidArgumentError,
    PreconditionError,
    SwarmError,
)
from swarm.model import (
    Annotations,
    Certificate,
    Cluster,
    Driver,
    IPAMConfig,
    IPAMOptions,
    Network,
    NetworkAttachment,
    NetworkSpec,
    Node,
    Task,
)


def make(replicas: Replicas, name: str, *configs: IPAMConfig, **more: object) -> Network:
    spec = NetworkSpec(
        annotations=Annotations(name=name),
        ipam=IPAMOptions(configs=configs),
        **more,  # type: ignore[arg-type]  # test shorthand
    )
    return replicas.transact(lambda tx: create_network(tx, spec, network_id=name))


def attach(replicas: Replicas, network_id: str, task_id: str) -> str:
    def build(tx: Transaction) -> str:
        network = tx.networks.require(network_id)
        addresses = allocate_addresses(tx, network)
        attachment = NetworkAttachment(network=network, addresses=addresses)
        tx.create(Task(id=task_id, networks=(attachment,)))
        return addresses[0]

    return replicas.transact(build)


def subnets(replicas: Replicas, network_id: str) -> tuple[list[str], str]:
    """Return a network's subnets and VNIs."""
    network = replicas.view.networks.require(network_id)
    assert network.ipam is not None
    assert network.driver_state is not None
    return [each.subnet for each in network.ipam.configs], network.driver_state.options[VNI_OPTION]


@pytest.mark.long
def test_the_ingress_network_has_an_address_for_each_of_1200_nodes(replicas: Replicas) -> None:
    """It doubles when it is full. Both replicas, and one restored from a snapshot, agree.

    It can be removed from all nodes in one transaction, although their certificates take more than
    a log entry.
    """
    make(replicas, "ingress", ingress=True)
    make(replicas, "blue")

    def join(tx: Transaction, start: int) -> None:
        for number in range(start, start + 100):
            tx.create(Node(id=f"n{number:04}", certificate=Certificate(csr=bytes(2000))))
            assign_ingress_address(tx, f"n{number:04}")

    for start in range(0, 1200, 100):
        replicas.transact(lambda tx, start=start: join(tx, start))
        if start == 900:
            replicas.restore()
    found, vnis = subnets(replicas, "ingress")
    assert found == ["10.0.0.0/24", "10.0.2.0/24", "10.0.4.0/23", "10.0.8.0/22"]
    assert vnis == "4096,4098,4099,4100"
    nodes = replicas.view.nodes.all()
    addresses = {node.attachments[0].addresses for node in nodes}
    assert len(addresses) == 1200
    replicas.transact(lambda tx: remove_network(tx, "ingress"))
    assert not any(node.attachments for node in replicas.view.nodes.all())
    replicas.check()


def test_nodes_know_the_new_subnet(replicas: Replicas) -> None:
    """Every manager tells the nodes; a restored one has the same descriptions."""
    make(replicas, "web", IPAMConfig(subnet="0.0.0.0/30"))
    replicas.transact(
        lambda tx: tx.create(
            Node(id="n", attachments=(NetworkAttachment(network=tx.networks.require("web")),))
        )
    )
    assert attach(replicas, "web", "t1") == "10.0.0.2/30"
    assert attach(replicas, "web", "t2") == "10.0.0.6/30"
    replicas.restore()
    for machine in replicas.machines:
        state = machine.state
        network = state.networks.require("web")
        assert network.ipam is not None
        assert len(network.ipam.configs) == 2
        assert state.nodes.require("n").attachments[0].network == network
    replicas.check()


def test_a_smaller_subnet_is_better_than_none(replicas: Replicas) -> None:
    pool = Cluster(id="c", default_address_pool=("10.9.0.0/28",), subnet_size=30)
    replicas.transact(lambda tx: tx.create(pool))
    make(replicas, "a")
    make(replicas, "b")
    assert [attach(replicas, "a", f"t{number}") for number in range(3)] == [
        "10.9.0.2/30",
        "10.9.0.10/30",
        "10.9.0.14/30",
    ]
    with pytest.raises(ExhaustedError, match="no free /30 subnet is left"):
        attach(replicas, "a", "t4")


def test_a_failed_transaction_leaves_the_network_as_it_was(replicas: Replicas) -> None:
    make(replicas, "web", IPAMConfig(subnet="0.0.0.0/30"))
    attach(replicas, "web", "t1")

    def build(tx: Transaction) -> None:
        allocate_addresses(tx, tx.networks.require("web"))
        raise PreconditionError("changed my mind")

    with pytest.raises(PreconditionError):
        replicas.transact(build)
    assert subnets(replicas, "web") == (["10.0.0.0/30"], "4096")
    assert attach(replicas, "web", "t2") == "10.0.0.6/30"
    replicas.check()


def test_a_subnet_is_added_to_a_network_in_use(replicas: Replicas) -> None:
    """Its VNI may follow one that the user chose. It is used when the others are full."""
    driver = Driver(name="overlay", options={VNI_OPTION: "5000"})
    make(replicas, "web", IPAMConfig(subnet="10.5.0.0/30"), driver_config=driver)
    attach(replicas, "web", "t1")
    more = IPAMConfig(subnet="10.6.0.0/24", gateway="10.6.0.9")
    replicas.transact(lambda tx: add_subnets(tx, tx.networks.require("web"), (more,)))
    assert subnets(replicas, "web") == (["10.5.0.0/30", "10.6.0.0/24"], "5000,4096")
    assert attach(replicas, "web", "t2") == "10.6.0.1/24"
    replicas.check()


@pytest.mark.parametrize(
    ("subnet", "error", "text"),
    [
        ("10.5.0.0/16", InvalidArgumentError, "overlap"),
        ("10.7.0.0/24", ConflictError, "overlaps with 10.7.0.0/24 of network other"),
        ("fd00::/64", PreconditionError, "created without --ipv6"),
        ("10.8.0.1/24", InvalidArgumentError, "invalid CIDR"),
    ],
)
def test_impossible_subnets(
    replicas: Replicas, subnet: str, error: type[SwarmError], text: str
) -> None:
    make(replicas, "web", IPAMConfig(subnet="10.5.0.0/24"))
    make(replicas, "other", IPAMConfig(subnet="10.7.0.0/24"))
    with pytest.raises(error, match=text):
        replicas.transact(
            lambda tx: add_subnets(tx, tx.networks.require("web"), (IPAMConfig(subnet=subnet),))
        )


def test_a_subnet_in_use_cannot_be_removed(replicas: Replicas) -> None:
    make(replicas, "web", IPAMConfig(subnet="0.0.0.0/30"))
    attach(replicas, "web", "t1")
    attach(replicas, "web", "t2")

    def shrink(tx: Transaction) -> None:
        network = tx.networks.require("web")
        assert network.ipam is not None
        tx.update(replace(network, ipam=replace(network.ipam, configs=network.ipam.configs[:1])))

    with pytest.raises(PreconditionError, match="in use"):
        replicas.transact(shrink)
