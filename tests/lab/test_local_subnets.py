"""Docker's local networks and the overlay networks, with address pools that they share."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from ipaddress import ip_network

import pytest
from support.docker.engines import Engines
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.waiting import eventually

from swarm.settings.routes import ROUTES_LABEL
from swarm.util.ip import IPNetwork
from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

POOLS = (
    *("--default-address-pool", "base=10.0.0.0/8,size=24"),
    *("--default-address-pool", "base=fd00:5::/48,size=64"),
)
SERVER = (IMAGE, "httpd", "-f", "-p", "8080", "-h", "/www")


@pytest.fixture(scope="module")
def hosts() -> Iterator[Engines]:
    with engine_lab("sub") as lab:
        lab.build(["m1", "w1"])
        engines = start_engines(lab, ["m1", "w1"], *POOLS)
        try:
            lab.form(["m1", "w1"])
            yield Engines(Cluster(lab), engines)
        finally:
            destroy_engines(engines.values())


def docker(hosts: Engines, host: str, *words: str) -> str:
    """Run a command through the swarm's socket, and return its output."""
    result = hosts.cluster.lab.run(host, "docker", *words)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def subnets(hosts: Engines, host: str, *names: str) -> list[IPNetwork]:
    networks = json.loads(docker(hosts, host, "network", "inspect", *names))
    configs = (config for network in networks for config in network["IPAM"]["Config"])
    return [ip_network(config["Subnet"]) for config in configs]


def assert_disjoint(networks: list[IPNetwork]) -> None:
    assert [pair for pair in itertools.combinations(networks, 2) if pair[0].overlaps(pair[1])] == []


def await_reservation(hosts: Engines, host: str, subnet: IPNetwork, *, exists: bool = True) -> None:
    def is_reserved() -> bool:
        routes = hosts.cluster.lab.run(host, "ip", "route", "show", "type", "throw").stdout
        return any(subnet.overlaps(ip_network(line.split()[1])) for line in routes.splitlines())

    eventually(is_reserved, lambda found: found is exists)


def create_service(hosts: Engines, name: str, *flags: str) -> None:
    on_worker = ("--constraint", "node.hostname==w1", "--stop-grace-period", "1s")
    create = ("service", "create", "-d", "--no-resolve-image", "--name", name)
    docker(hosts, "m1", *create, *on_worker, *flags, *SERVER)


def test_networks_that_are_created_in_turn_get_different_subnets(hosts: Engines) -> None:
    docker(hosts, "m1", "network", "create", "first")
    docker(hosts, "m1", "network", "create", "-d", "overlay", "second")
    hosts.docker("m1", "network", "create", "third")
    docker(hosts, "m1", "network", "create", "-d", "overlay", "fourth")
    overlays = subnets(hosts, "m1", "ingress", "second", "fourth")
    assert_disjoint(overlays + subnets(hosts, "m1", "bridge", "first", "third"))

    await_reservation(hosts, "w1", overlays[-1])
    for name in ("fifth", "sixth", "seventh"):
        hosts.docker("w1", "network", "create", name)
    on_worker = subnets(hosts, "w1", "bridge", "fifth", "sixth", "seventh")
    label = ("--format", f'{{{{index .Description.Engine.Labels "{ROUTES_LABEL}"}}}}')
    eventually(
        lambda: docker(hosts, "m1", "node", "inspect", *label, "w1"),
        lambda routes: str(on_worker[-1]) in routes.split(","),
    )
    docker(hosts, "m1", "network", "create", "-d", "overlay", "eighth")
    assert_disjoint(overlays + on_worker + subnets(hosts, "m1", "eighth"))

    docker(hosts, "m1", "network", "rm", "fourth")
    await_reservation(hosts, "w1", overlays[-1], exists=False)


def test_a_chosen_subnet_inside_an_overlay_leaves_the_rest_reserved(hosts: Engines) -> None:
    docker(hosts, "m1", "network", "create", "-d", "overlay", "--subnet", "0.0.0.0/22", "wide")
    (wide,) = subnets(hosts, "m1", "wide")
    inner = next(wide.subnets(new_prefix=24))
    docker(hosts, "m1", "network", "create", "--subnet", str(inner), "inner")
    await_reservation(hosts, "m1", inner, exists=False)
    created = []
    while not created or created[-1] < wide:  # Docker first fills the gaps below it
        hosts.docker("m1", "network", "create", name := f"filler{len(created)}")
        created += subnets(hosts, "m1", name)
    assert_disjoint([wide, *created])
    docker(hosts, "m1", "network", "rm", "inner", *(f"filler{n}" for n in range(len(created))))
    docker(hosts, "m1", "network", "rm", "wide")


def test_a_local_network_avoids_the_ipv6_subnet_of_an_overlay(hosts: Engines) -> None:
    hosts.cluster.network("six", "--ipv6", "--subnet", "fd00:5::/63")
    for name in ("local-six", "other-six"):
        docker(hosts, "w1", "network", "create", "--ipv6", name)
    local = subnets(hosts, "w1", "local-six", "other-six")
    assert sorted(subnet.version for subnet in local) == [4, 4, 6, 6]
    assert_disjoint(local + subnets(hosts, "m1", "six"))
    docker(
        hosts,
        "m1",
        "network",
        "create",
        "-doverlay",
        "--ipv6",
        "--subnet=fd00:5:0:4::/64",
        "private",
    )
    for name in ("one", "two", "three"):
        docker(hosts, "m1", "network", "create", "--ipv6", name)
    assert_disjoint(subnets(hosts, "m1", "six", "private", "one", "two", "three"))


def bridge_in_ingress(hosts: Engines, app: str) -> None:
    """The user's own gateway bridge gets the ingress network's subnet, which Docker accepts."""
    (ingress,) = subnets(hosts, "m1", "ingress")
    name = ("--opt", "com.docker.network.bridge.name=docker_gwbridge")
    docker(hosts, "w1", "network", "create", "--subnet", str(ingress), *name, "docker_gwbridge")
    create_service(hosts, "first", "--network", app)


def ingress_in_bridge(hosts: Engines, app: str) -> None:
    """A new ingress network gets the subnet of the bridge, which Docker made without an event."""
    run = hosts.cluster.lab.run
    remove = ("sh", "-c", "echo y | docker network rm ingress")
    eventually(lambda: run("m1", *remove).returncode, lambda code: not code)
    create_service(hosts, "first", "--network", app)
    eventually(lambda: docker(hosts, "m1", "service", "ls"), lambda text: "1/1" in text)
    (bridge,) = subnets(hosts, "w1", "docker_gwbridge")
    create = ("network", "create", "-d", "overlay", "--ingress")
    docker(hosts, "m1", *create, "--subnet", str(bridge), "ingress")


@pytest.mark.parametrize(
    "cause", [pytest.param(bridge_in_ingress, marks=pytest.mark.release), ingress_in_bridge]
)
def test_an_overlap_is_explained_and_its_remedy_works(hosts: Engines, cause, request) -> None:
    app = cause.__name__
    docker(hosts, "m1", "network", "create", "-d", "overlay", app)
    cause(hosts, app)
    (ingress,) = subnets(hosts, "m1", "ingress")
    create_service(hosts, "web", "--network", app, "-p", "8080:8080", "--restart-delay", "2s")
    both = f"network docker_gwbridge ({ingress}) overlaps the overlay network ingress ({ingress})"
    remedy = "docker network rm docker_gwbridge"

    def remove_the_bridge() -> None:
        eventually(
            lambda: hosts.cluster.lab.run("w1", *remedy.split()).returncode, lambda code: not code
        )

    request.addfinalizer(remove_the_bridge)
    request.addfinalizer(lambda: docker(hosts, "m1", "service", "rm", "first", "web"))
    errors = eventually(
        lambda: docker(hosts, "m1", "service", "ps", "--no-trunc", "web"), lambda text: both in text
    )
    assert remedy in errors
    for host in ("m1", "w1"):
        report = " ".join(hosts.cluster.attempt(host, "doctor").stdout.split())
        assert both in report
        assert remedy in report

    # Without the drain, a restarting task can make Docker take the same subnet again at once.
    docker(hosts, "m1", "node", "update", "--availability", "drain", "w1")
    on_worker = ("--filter", "node=w1", "--format", "{{.CurrentState}}", "first", "web")
    eventually(
        lambda: docker(hosts, "m1", "service", "ps", *on_worker).splitlines(),
        lambda states: all(state.startswith(("Failed", "Shutdown")) for state in states),
    )
    remove_the_bridge()
    docker(hosts, "m1", "node", "update", "--availability", "active", "w1")
    assert hosts.eventually_fetches("m1", f"http://{hosts.address('w1')}:8080/")
    assert_disjoint(subnets(hosts, "m1", "ingress", app) + subnets(hosts, "w1", "docker_gwbridge"))
    assert remedy not in " ".join(hosts.cluster.attempt("m1", "doctor").stdout.split())
