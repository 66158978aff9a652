"""VNIs, subnets and gateways."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from support.store.replicas import Replicas

from manager.cluster import subnets as subnets_module
from manager.cluster.addresses import allocate_addresses, assign_load_balancer
from manager.cluster.network_spec import check_network_spec
from manager.cluster.networks import (
    allocate_network,
    create_network,
    remove_network,
)
from manager.cluster.removed_networks import finish_removal
from swarm.errors import (
    ConflictError,
    ExhaustedError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
)
from swarm.model import (
    Annotations,
    Cluster,
    Driver,
    EndpointSpec,
    IPAMConfig,
    IPAMFamily,
    IPAMOptions,
    Network,
    NetworkAttachment,
    NetworkAttachmentConfig,
    NetworkSpec,
    Node,
    PortConfig,
    Service,
    ServiceSpec,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)

VXLANS = "com.docker.network.driver.overlay.vxlanid_list"


def make(replicas: Replicas, name: str, *configs: IPAMConfig, **spec: object) -> Network:
    """Validate, allocate and store a network; its id is its name."""
    wanted = NetworkSpec(
        annotations=Annotations(name=name),
        ipam=IPAMOptions(configs=configs) if configs else None,
        **spec,  # type: ignore[arg-type]  # test shorthand
    )
    check_network_spec(wanted)
    return replicas.transact(
        lambda tx: tx.create(allocate_network(tx, Network(id=name, spec=wanted)))
    )


def subnets(network: Network) -> list[str]:
    assert network.ipam is not None
    return [each.subnet for each in network.ipam.configs]


def gateways(network: Network) -> list[str]:
    assert network.ipam is not None
    return [each.gateway for each in network.ipam.configs]


def vnis(network: Network) -> str:
    """Return the VNIs as engines read them."""
    assert network.driver_state is not None
    return network.driver_state.options[VXLANS]


def test_defaults_are_those_of_swarm(replicas: Replicas) -> None:
    """The ingress network gets VNI 4096 and 10.0.0.0/24, the first other network the next ones."""
    ingress = make(replicas, "ingress", ingress=True)
    web = make(replicas, "web", driver_config=Driver(name="overlay", options={"encrypted": ""}))
    assert (vnis(ingress), subnets(ingress), gateways(ingress)) == (
        "4096",
        ["10.0.0.0/24"],
        ["10.0.0.1"],
    )
    assert (vnis(web), subnets(web), gateways(web)) == ("4097", ["10.0.1.0/24"], ["10.0.1.1"])
    assert web.driver_state == Driver(name="overlay", options={"encrypted": "", VXLANS: "4097"})
    assert web.ipam == IPAMOptions(
        driver=Driver(name="default"),
        configs=(IPAMConfig(family=IPAMFamily.IPV4, subnet="10.0.1.0/24", gateway="10.0.1.1"),),
    )
    assert web.spec.ipam is None  # the spec is never edited
    assert replicas.view.networks.ingress() == replicas.view.networks.get("ingress")
    replicas.check()


def test_subnets_are_reused_first_and_vnis_last(replicas: Replicas) -> None:
    for name in "abc":
        make(replicas, name)
    replicas.transact(lambda tx: remove_network(tx, "b"))
    again = make(replicas, "d")
    assert (subnets(again), vnis(again)) == (["10.0.1.0/24"], "4099")
    replicas.restore()
    replicas.transact(lambda tx: remove_network(tx, "d"))
    assert vnis(make(replicas, "e")) == "4100"


def test_vnis_wrap(replicas: Replicas, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subnets_module, "MAX_VNI", 4099)
    assert [vnis(make(replicas, name)) for name in "abcd"] == ["4096", "4097", "4098", "4099"]
    with pytest.raises(ExhaustedError, match="no VNI in 4096-4099"):
        make(replicas, "e")
    replicas.transact(lambda tx: remove_network(tx, "b"))
    assert vnis(make(replicas, "e")) == "4097"


def test_a_chosen_vni_does_not_affect_the_next_automatic_one(replicas: Replicas) -> None:
    given = Driver(name="overlay", options={VXLANS: "5000"})
    assert vnis(make(replicas, "a", driver_config=given)) == "5000"
    assert vnis(make(replicas, "b")) == "4096"
    with pytest.raises(ConflictError, match="VNI 5000 is in use by network a"):
        make(replicas, "c", driver_config=given)
    with pytest.raises(InvalidArgumentError, match="1 VNIs for 2 IPv4 subnets"):
        make(
            replicas,
            "c",
            IPAMConfig(),
            IPAMConfig(),
            driver_config=Driver(name="overlay", options={VXLANS: "6000"}),
        )


def test_chosen_subnets_are_used(replicas: Replicas) -> None:
    """Each IPv4 subnet has a VNI. Ranges, gateways and reserved addresses are kept."""
    network = make(
        replicas,
        "web",
        IPAMConfig(subnet="172.28.0.0/16", range="172.28.5.0/24", gateway="172.28.5.254"),
        IPAMConfig(subnet="10.0.0.0/24", reserved={"a": "10.0.0.1", "b": "10.0.0.2"}),
        IPAMConfig(),
    )
    assert subnets(network) == ["172.28.0.0/16", "10.0.0.0/24", "10.0.1.0/24"]
    assert gateways(network) == ["172.28.5.254", "10.0.0.3", "10.0.1.1"]
    assert vnis(network) == "4096,4097,4098"
    assert network.ipam is not None
    assert network.ipam.configs[0].range == "172.28.5.0/24"
    assert network.ipam.configs[1].reserved == {"a": "10.0.0.1", "b": "10.0.0.2"}


def test_automatic_subnets_avoid_the_chosen_ones_of_the_same_network(replicas: Replicas) -> None:
    network = make(
        replicas,
        "web",
        IPAMConfig(),
        IPAMConfig(subnet="10.0.0.0/23"),
        IPAMConfig(subnet="0.0.0.0/25"),
        IPAMConfig(subnet="0.0.0.0/22"),
    )
    assert subnets(network) == ["10.0.2.0/24", "10.0.0.0/23", "10.0.3.0/25", "10.0.4.0/22"]


def test_overlap_names_the_other_network(replicas: Replicas) -> None:
    make(replicas, "web", IPAMConfig(subnet="192.168.4.0/24"))
    for subnet in ("192.168.0.0/16", "192.168.4.0/24", "192.168.4.64/26"):
        with pytest.raises(ConflictError, match=r"192.168.4.0/24 of network web"):
            make(replicas, "other", IPAMConfig(subnet=subnet))
    make(replicas, "other", IPAMConfig(subnet="192.168.5.0/24"))


def test_the_clusters_pools_are_used_in_order(replicas: Replicas) -> None:
    """The error for a full pool says what to do."""
    pool = ("172.30.0.0/25", "192.168.9.0/26")
    replicas.transact(
        lambda tx: tx.create(Cluster(id="c", default_address_pool=pool, subnet_size=26))
    )
    assert [subnets(make(replicas, name))[0] for name in "abc"] == [
        "172.30.0.0/26",
        "172.30.0.64/26",
        "192.168.9.0/26",
    ]
    with pytest.raises(
        ExhaustedError,
        match=r"no free /26 .* 172.30.0.0/25, 192.168.9.0/26; remove .*--default-addr-pool",
    ):
        make(replicas, "d")
    with pytest.raises(ExhaustedError, match="no free /24"):
        make(replicas, "d", IPAMConfig(subnet="0.0.0.0/24"))
    assert subnets(make(replicas, "d", IPAMConfig(subnet="10.0.0.0/24"))) == ["10.0.0.0/24"]
    replicas.transact(lambda tx: remove_network(tx, "b"))
    assert subnets(make(replicas, "e")) == ["172.30.0.64/26"]


def test_dual_stack(replicas: Replicas) -> None:
    """IPv6 subnets are /64s of the cluster's unique local prefix."""
    replicas.transact(lambda tx: tx.create(Cluster(id="cluster-1")))
    one = make(replicas, "one", ipv6_enabled=True)
    two = make(replicas, "two", IPAMConfig(subnet="fd99::/64", gateway="fd99::5"))
    three = make(replicas, "three", ipv6_enabled=True)
    first, second = subnets(one)
    assert first == "10.0.0.0/24"
    assert second.startswith("fd")
    assert second.endswith("::/64")
    assert gateways(one)[1] == second.removesuffix("/64") + "1"
    assert vnis(one) == "4096"  # one for each IPv4 subnet
    assert subnets(two) == ["10.0.1.0/24", "fd99::/64"]
    assert gateways(two) == ["10.0.1.1", "fd99::5"]
    assert subnets(three)[1] == second.replace("::/64", ":1::/64")


def test_ipv6_pools_of_the_cluster(replicas: Replicas) -> None:
    replicas.transact(lambda tx: tx.create(Cluster(id="c", default_address_pool=("fd00:5::/63",))))
    assert subnets(make(replicas, "a", ipv6_enabled=True)) == ["10.0.0.0/24", "fd00:5::/64"]
    assert subnets(make(replicas, "b", ipv6_enabled=True)) == ["10.0.1.0/24", "fd00:5:0:1::/64"]
    with pytest.raises(ExhaustedError, match="no free /64"):
        make(replicas, "c", ipv6_enabled=True)


@pytest.mark.parametrize("driver", ["bridge", "macvlan", "ipvlan"])
def test_node_local_networks_get_nothing(replicas: Replicas, driver: str) -> None:
    network = make(replicas, "local", driver_config=Driver(name=driver, options={"parent": "e"}))
    assert network.driver_state == Driver(name=driver)
    assert network.ipam == IPAMOptions(driver=Driver())
    assert replicas.transact(lambda tx: allocate_addresses(tx, network)) == ()
    with pytest.raises(InvalidArgumentError, match=driver):
        replicas.transact(lambda tx: allocate_addresses(tx, network, ("10.0.0.5",)))


def test_a_second_ingress_network_and_a_taken_name_are_conflicts(replicas: Replicas) -> None:
    make(replicas, "ingress", ingress=True)
    with pytest.raises(ConflictError, match="ingress network"):
        make(replicas, "other", ingress=True)
    spec = NetworkSpec(annotations=Annotations(name="INGRESS"))
    with pytest.raises(ConflictError, match="network with name INGRESS already exists"):
        replicas.transact(lambda tx: allocate_network(tx, Network(id="x", spec=spec)))


def test_reservations_may_leave_no_gateway(replicas: Replicas) -> None:
    reserved = {"a": "10.0.0.1", "b": "10.0.0.2"}
    with pytest.raises(InvalidArgumentError, match="no gateway"):
        make(replicas, "web", IPAMConfig(subnet="10.0.0.0/30", reserved=reserved))


def refused(replicas: Replicas, network_id: str) -> SwarmError:
    """Try to remove a network; return the error."""
    with pytest.raises(SwarmError) as caught:
        replicas.transact(lambda tx: remove_network(tx, network_id))
    return caught.value


def test_a_network_in_use_stays(replicas: Replicas) -> None:
    """Ended tasks and load balancers do not count."""
    assert isinstance(refused(replicas, "gone"), NotFoundError)
    web = make(replicas, "web")
    target = TaskSpec(networks=(NetworkAttachmentConfig(target="web"),))
    service = Service(id="s", spec=ServiceSpec(task=target))
    replicas.transact(lambda tx: tx.create(service))
    error = refused(replicas, "web")
    assert isinstance(error, PreconditionError)
    assert str(error) == "network web is in use by service s"
    replicas.transact(lambda tx: tx.delete("s"))

    def attach(tx: object) -> None:
        addresses = allocate_addresses(tx, web)  # type: ignore[arg-type]  # a transaction
        attachment = NetworkAttachment(network=web, addresses=addresses)
        tx.create(Node(id="n"))  # type: ignore[attr-defined]  # a transaction
        tx.create(Task(id="t", node_id="n", networks=(attachment,)))  # type: ignore[attr-defined]  # a transaction
        assign_load_balancer(tx, "n", web)  # type: ignore[arg-type]  # a transaction

    replicas.transact(attach)
    assert str(refused(replicas, "web")) == "network web is in use by task t"
    task = replicas.view.tasks.require("t")
    ended = replace(task, status=TaskStatus(state=TaskState.SHUTDOWN))
    replicas.transact(lambda tx: tx.update(ended))
    assert replicas.view.nodes.require("n").attachments
    replicas.transact(lambda tx: remove_network(tx, "web"))
    assert not replicas.view.nodes.require("n").attachments
    replicas.check()


def test_a_network_is_removed_while_its_tasks_shut_down(replicas: Replicas) -> None:
    """As ``docker stack rm`` does.

    Another network may have its name at once, but not its subnet.
    """
    web = make(replicas, "web")

    def attach(tx: Any) -> None:
        attachment = NetworkAttachment(network=web, addresses=allocate_addresses(tx, web))
        tx.create(Node(id="n"))
        tx.create(
            Task(id="t", node_id="n", networks=(attachment,), desired_state=TaskState.SHUTDOWN)
        )

    replicas.transact(attach)
    replicas.transact(lambda tx: remove_network(tx, "web"))
    assert not replicas.view.networks.visible()
    with pytest.raises(NotFoundError):
        replicas.view.networks.resolve("web")
    spec = NetworkSpec(annotations=Annotations(name="web"))
    replicas.transact(lambda tx: create_network(tx, spec, network_id="new"))
    subnets = {each.id: each.ipam for each in replicas.view.networks.all()}
    assert subnets["web"] != subnets["new"]
    replicas.transact(lambda tx: finish_removal(tx, "web"))
    assert "web" in replicas.view.networks
    ended = replace(replicas.view.tasks.require("t"), status=TaskStatus(state=TaskState.SHUTDOWN))
    replicas.transact(lambda tx: tx.update(ended))
    replicas.transact(lambda tx: finish_removal(tx, "web"))
    assert [each.id for each in replicas.view.networks.all()] == ["new"]
    replicas.check()


def test_the_ingress_network_stays_while_a_service_publishes_through_it(
    replicas: Replicas,
) -> None:
    make(replicas, "ingress", ingress=True)
    spec = ServiceSpec(
        annotations=Annotations(name="web"),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=80),)),
    )
    replicas.transact(lambda tx: tx.create(Service(id="s", spec=spec)))
    assert "service web depends on it" in str(refused(replicas, "ingress"))


@pytest.mark.parametrize("value", ["false", "0", "no", "OFF"])
def test_encrypted_false_is_not_encrypted_anywhere(replicas: Replicas, value: str) -> None:
    """Engines check only whether the option is present, so it is not passed on.

    The spec is unchanged.
    """
    wanted = Driver(
        name="overlay", options={"encrypted": value, "com.docker.network.driver.mtu": "1400"}
    )
    web = make(replicas, "web", driver_config=wanted)
    assert web.driver_state is not None
    assert "encrypted" not in web.driver_state.options
    assert web.driver_state.options["com.docker.network.driver.mtu"] == "1400"
    assert web.spec.driver_config == wanted
