"""The plan of a project's move from plain Compose."""

import posixpath
from dataclasses import replace

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Config
from swarm.docker.replica_volumes import ADOPTED_LABEL, replica_volume
from swarm.model import NodeAvailability
from swarm.reports.facts import InventoryFacts, ListenerFacts, VolumeFacts
from swarmctl.deploy.compose_containers import ComposeContainer
from swarmctl.deploy.model import Container
from swarmctl.deploy.move import Move
from swarmctl.deploy.move_record import record_name
from swarmctl.deploy.pins import pinned_node
from swarmctl.deploy.translate import translate

pytestmark = pytest.mark.long

A, B = "a" * 64, "b" * 64
NETWORK = {"Name": "shop_default", "Id": "n", "Labels": {"com.docker.compose.project": "shop"}}
PLAIN = "{services: {db: {image: db}}}"
NAMED = "{services: {db: {image: db, volumes: ['data:/data']}}, volumes: {data: {}}}"


@pytest.fixture
def container(directory):
    """Return a function that describes a container as an engine does."""

    def describe(service="db", number=1, mounts=None, state="running", **labels):
        labels = {
            "project": "shop",
            "project.working_dir": labels.get("directory", str(directory)),
            "config-hash": "1",
            "service": service,
            "container-number": str(number),
            "oneoff": labels.get("oneoff", "False"),
        }
        mounted = []
        for target, source in (mounts or {}).items():
            kind, key = ("bind", "Source") if source.startswith("/") else ("volume", "Name")
            mounted.append({"Type": kind, key: source, "Destination": target, "RW": True})
        is_running = state == "running"
        inspected = {
            "Id": f"{service}{number}",
            "Name": f"/shop-{service}-{number}",
            "State": {"Status": state},
            "Config": {"Labels": {f"com.docker.compose.{key}": it for key, it in labels.items()}},
            "HostConfig": {"RestartPolicy": {"Name": "always" if is_running else "no"}},
            "Mounts": mounted,
            "NetworkSettings": {
                "Ports": {"80/tcp": [{"HostPort": "8080"}]} if is_running else {},
                "Networks": {"shop_default": {"Aliases": [service]}} if is_running else {},
            },
        }
        return ComposeContainer(inspected)

    return describe


def planned(project, cluster, *containers, networks=(NETWORK,)):
    """Return a move and its stack, as a deployment makes them."""
    listed = [
        Container(item.name, {}, item.is_running, [it.source for it in item.storage.values()])
        for item in containers
    ]
    names = [network["Name"] for network in networks]
    cluster = replace(cluster, containers=listed, local_networks=names)
    move = Move(project, cluster, containers, networks)
    stack = translate(project, move.after_stop())
    move.check(stack, posixpath.normpath)
    return move, stack


def refusal(*arguments, **keywords):
    errors = planned(*arguments, **keywords)[1].report.errors
    assert errors
    assert "compose down" not in str(errors)
    return " ".join(errors)


def test_the_containers_ports_volumes_and_networks_are_no_conflict(resolve, cluster, container):
    project = resolve(NAMED.replace("image: db", "image: db, ports: ['8080:80']"))
    inventory = InventoryFacts(
        volumes=(VolumeFacts(name="shop_data", writers=("shop-db-1",)),),
        listeners=(ListenerFacts(protocol="tcp", address="0.0.0.0", port=8080),),
        compose_services=("db",),
    )
    cluster = replace(cluster, volumes={"shop_data": {}}, inventories={"m1": inventory})
    move, stack = planned(project, cluster, container(mounts={"/data": "shop_data"}))
    assert stack.report.errors == []
    assert (move.is_needed, move.links) == (True, {})
    assert stack.services["shop_db"].first_node == "m1"


@pytest.mark.parametrize(
    ("settings", "numbers", "slots"),
    [
        ("scale: 2", (1, 2), (1, 2)),
        ("scale: 3", (1, 3), (1, 3)),
        ("scale: 2", (3, 4), (1, 2)),
        ("scale: 1", (1, 2), (1, 2)),
        ("deploy: {mode: replicated-job, replicas: 2}", (1, 2), ("m1", 1)),
        ("deploy: {mode: global}", (1,), ("m1",)),
    ],
)
def test_each_replica_adopts_its_own_volumes(resolve, cluster, container, settings, numbers, slots):
    project = resolve(f"{{services: {{db: {{image: db, volumes: [/listed/], {settings}}}}}}}")
    containers = [
        container(
            number=number, mounts={"/listed": f"old{number}", "/image": str(number) * 64, "/run": A}
        )
        for number in numbers
    ]
    move, stack = planned(project, cluster, *containers)
    assert stack.report.errors == []
    expected = {}
    for number, slot in zip(numbers, slots, strict=True):
        expected[replica_volume("shop_db", "/listed", slot)] = f"old{number}"
        if "job" not in settings:
            expected[replica_volume("shop_db", "/image", slot)] = str(number) * 64
    assert {name: link.volume for name, link in move.links.items()} == expected


def test_a_service_is_pinned_to_its_adopted_volumes_until_it_has_run(
    resolve, cluster, container, deployed
):
    project = resolve("{services: {db: {image: db, scale: 2}, web: {image: web}}}")
    move, stack = planned(project, cluster, container(mounts={"/db": A}), container("web"))
    assert [service.first_node for service in stack.services.values()] == ["m1", ""]
    at_home = replace(move.after_stop(), homes={"shop_db": {"m2"}})
    running = replace(deployed(stack), volumes=at_home.volumes, homes={})
    for later in (at_home, running):
        assert not translate(project, later).services["shop_db"].spec.task.placement.constraints


def test_a_job_keeps_its_pin(resolve, cluster, container):
    project = resolve(
        "{services: {db: {image: db, volumes: [/a], deploy: {mode: replicated-job}}}}"
    )
    move, stack = planned(project, cluster, container(mounts={"/a": A}, state="exited"))
    again = translate(project, replace(move.after_stop(), homes={"shop_db": {"m1"}}))
    assert [pinned_node(it.services["shop_db"].spec) for it in (stack, again)] == ["m1", "m1"]


def test_the_home_of_an_earlier_deployment_does_not_count(resolve, cluster, container):
    copy = InventoryFacts(volumes=(VolumeFacts(name="shop_data"),))
    cluster = replace(
        cluster, volumes={"shop_data": {}}, inventories={"m2": copy}, homes={"shop_db": {"m2"}}
    )
    move, stack = planned(resolve(NAMED), cluster, container(mounts={"/data": "shop_data"}))
    assert stack.report.errors == []
    assert (stack.services["shop_db"].first_node, move.former_homes) == ("m1", {"shop_db"})


@pytest.mark.parametrize(
    ("deploy", "advice"),
    [
        ("placement: {constraints: [node.hostname==m2]}", "its constraints exclude"),
        ("replicas: 2, placement: {max_replicas_per_node: 1}", "raise max_replicas_per_node"),
    ],
)
@pytest.mark.parametrize(("text", "source"), [(PLAIN, A), (NAMED, "shop_data")])
def test_a_service_must_start_with_its_data(
    resolve, cluster, container, deploy, advice, text, source
):
    old = container(mounts={"/data": source})
    cluster = replace(cluster, volumes={source: {}})
    project = resolve(text.replace("image: db", f"image: db, deploy: {{{deploy}}}"))
    assert advice in refusal(project, cluster, old)
    project.services["db"]["deploy"]["labels"] = {"overswarm.sticky": "false"}
    assert planned(project, cluster, old)[1].report.errors == []


def test_a_drained_manager_stops_nothing(resolve, cluster, container):
    node = cluster.nodes["m1"]
    drained = replace(node, spec=replace(node.spec, availability=NodeAvailability.DRAIN))
    cluster = replace(cluster, nodes={**cluster.nodes, "m1": drained})
    assert "--availability active m1" in refusal(
        resolve(PLAIN), cluster, container(mounts={"/db": A})
    )


@pytest.mark.parametrize(
    ("entry", "source"),
    [("data:/data", A), ("data:/data", "other"), ("/srv/new:/data", "/srv/old"), ("/data", "/srv")],
)
def test_nothing_else_is_mounted_in_the_place_of_data(resolve, cluster, container, entry, source):
    project = resolve(NAMED.replace("data:/data", entry))
    said = refusal(project, cluster, container(mounts={"/data": source}))
    assert f"has its data at /data in {source}" in said


def test_the_data_of_an_earlier_deployment_is_not_replaced(resolve, cluster, container):
    project, old = resolve(PLAIN), container(mounts={"/db": A})
    name = replica_volume("shop_db", "/db", 1)
    for labels in ({}, {ADOPTED_LABEL: B}):
        assert name in refusal(project, replace(cluster, volumes={name: labels}), old)
    linked = replace(cluster, volumes={name: {ADOPTED_LABEL: A}})
    assert planned(project, linked, old)[1].report.errors == []


def test_a_project_from_another_directory_is_left_alone(resolve, cluster, container):
    project = resolve(PLAIN)
    for service in ("db", "blog"):
        other = container(service, directory="/srv/my shop")
        assert "--server-directory '/srv/my shop'" in refusal(project, cluster, other)
    other = container(directory="/srv/my shop")
    assert (
        planned(replace(project, directory="/srv/my shop/"), cluster, other)[1].report.errors == []
    )


@pytest.mark.parametrize("settings", [{"service": "backup"}, {"number": 2, "oneoff": "True"}])
def test_a_container_that_no_service_replaces_must_not_run(resolve, cluster, container, settings):
    project, running = resolve(PLAIN), container(**settings)
    assert f"docker stop {running.name}" in refusal(project, cluster, container(), running)
    stopped = container(**settings, state="exited", mounts={"/db": A})
    move, stack = planned(project, cluster, container(), stopped)
    assert (stack.report.errors, move.replaced, move.links) == ([], [container()], {})
    assert not planned(project, cluster, stopped, networks=())[0].is_needed


def test_no_other_container_loses_its_network(resolve, cluster, container):
    network = NETWORK | {"Containers": {"db1": {"Name": "shop-db-1"}, "x": {"Name": "proxy"}}}
    (error,) = planned(resolve(PLAIN), cluster, container(), networks=[network])[1].report.errors
    assert "docker network disconnect shop_default proxy" in error


@pytest.mark.parametrize(("subnet", "has_ipv4"), [("10.89.0.0/24", True), ("fd00::/64", False)])
def test_a_network_returns_with_its_subnets(resolve, cluster, container, subnet, has_ipv4):
    network = NETWORK | {"EnableIPv4": False, "IPAM": {"Config": [{"Subnet": subnet}]}}
    move, stack = planned(resolve(PLAIN), cluster, container(), networks=[network])
    request = move.record(stack).networks["shop_default"]
    assert (request["IPAM"], request.get("EnableIPv4", True)) == (network["IPAM"], has_ipv4)


def test_a_network_that_compose_has_not_created_stays(resolve, cluster, container):
    networks = [NETWORK | {"Labels": {}}]
    assert "has a local one" in refusal(resolve(PLAIN), cluster, container(), networks=networks)


def test_containers_on_another_node_are_not_left_behind(resolve, cluster, container, deployed):
    project = resolve(PLAIN)
    inventories = {"m2": InventoryFacts(compose_services=("db",))}
    elsewhere = replace(cluster, inventories=inventories)
    assert "swarm node promote m2" in refusal(project, elsewhere, networks=())
    assert planned(project, elsewhere, container())[1].report.errors == []
    running = replace(deployed(translate(project, cluster)), inventories=inventories)
    assert planned(project, running, networks=())[1].report.errors == []


def test_only_an_unfinished_move_continues_beside_its_services(
    resolve, cluster, container, deployed
):
    project = resolve(PLAIN)
    move, stack = planned(project, cluster, container(mounts={"/db": A}))
    record = move.record(stack)
    assert (record.running, record.restart_policies) == (["db1"], {"db1": {"Name": "always"}})
    assert record.endpoints == {"shop_default": {"db1": {"Aliases": ["db"]}}}
    killed = replace(deployed(stack), volumes=move.after_stop().volumes)
    stopped = container(mounts={"/db": A}, state="exited")
    assert "docker rm -f shop-db-1" in refusal(project, killed, stopped, networks=())

    killed = replace(killed, files={record_name("shop"): Config(spec=record.spec("shop"))})
    again, stack = planned(project, killed, stopped, networks=())
    assert (stack.report.errors, again.is_whole, again.record(stack)) == ([], True, record)
    assert "docker rm -f shop-db-2" in refusal(project, killed, container(number=2), networks=())
