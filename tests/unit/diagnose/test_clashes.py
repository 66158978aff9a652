"""What ``swarm doctor`` says about shared aliases, and about addresses that subnets hide."""

from __future__ import annotations

from dataclasses import replace

import pytest

from swarm import model
from swarm.api.docker.swarmkit.specs_pb2 import ContainerSpec
from swarm.reports.facts import NodeFacts, ProbeFacts
from swarm.reports.overlaps import SubnetOverlap
from swarm.settings.network_options import FLOATING_OPTION
from swarm.settings.policy import STACK_LABEL
from swarm.settings.routes import ROUTES_LABEL
from swarmctl.diagnose.health.aliases import judge_aliases
from swarmctl.diagnose.health.cluster_facts import ClusterFacts, Connection
from swarmctl.diagnose.health.hidden_addresses import (
    MAX_NETWORKS,
    judge_hidden_addresses,
    remedy_for_hidden,
)


def network(name, *subnets, **settings):
    configs = tuple(model.IPAMConfig(subnet=subnet, gateway="10.0.1.1") for subnet in subnets)
    spec = model.NetworkSpec(annotations=model.Annotations(name=name), **settings)
    return model.Network(id=name, spec=spec, ipam=model.IPAMOptions(configs=configs))


def service(name, *networks, replicas=1, labels=(), **container):
    """Return a service. A name such as ``shop_db`` puts it into a stack, with the alias ``db``."""
    stack, _, alias = name.rpartition("_")
    labels = dict(labels) | ({STACK_LABEL: stack} if stack else {})
    task = model.TaskSpec(
        container=ContainerSpec(**container).SerializeToString(),
        networks=tuple(model.NetworkAttachmentConfig(target=n, aliases=(alias,)) for n in networks),
    )
    spec = model.ServiceSpec(
        annotations=model.Annotations(name=name, labels=labels),
        task=task,
        replicated=model.ReplicatedService(replicas=replicas),
    )
    return model.Service(id=name, spec=spec)


def cluster(*services, networks=None, **more):
    if networks is None:
        names = {it.target for each in services for it in each.spec.task.networks}
        networks = list(map(network, names))
    return ClusterFacts(services={it.id: it for it in services}, networks=networks, now=0, **more)


SHOP = (service("shop_app", "proxy", "shop"), service("shop_db", "shop"))


def test_a_client_is_not_misled_by_the_database_of_another_stack() -> None:
    facts = cluster(*SHOP, service("blog_db", "proxy"), service("wiki_web", "proxy"))
    assert not list(judge_aliases(facts))


def test_harmless_aliases() -> None:
    idle = service("blog_db", "proxy", replicas=0)
    assert not list(judge_aliases(cluster(*SHOP, idle)))
    assert not list(judge_aliases(cluster(*SHOP, replace(service("a_db", "proxy"), stopped=True))))
    assert not list(judge_aliases(cluster(service("shop_db", "proxy"), idle)))
    twin = service("shop_db", "shop")
    renamed = replace(twin.spec, annotations=replace(twin.spec.annotations, name="shop_twin"))
    assert not list(judge_aliases(cluster(*SHOP, replace(twin, id="twin", spec=renamed))))


def test_many_projects_behind_one_proxy_get_one_line() -> None:
    webs = [service(f"s{number}_web", "proxy", f"s{number}") for number in range(50)]
    databases = [service(f"s{number}_db", f"s{number}") for number in range(50)]
    facts = cluster(*webs, *databases, service("traefik", "proxy"))
    (check,) = judge_aliases(facts)
    assert check.is_note
    assert "the name web leads to any of s0_web, s1_web" in check.text
    assert list(judge_aliases(facts, "s1_web")) == [check]
    assert not list(judge_aliases(facts, "traefik"))
    for place, checks in (("proxy", [check]), ("s1", [])):
        client = service("nginx", place, env=["UPSTREAM=http://web:80"])
        assert list(judge_aliases(cluster(*webs, client), "nginx")) == checks
    assert not list(judge_aliases(facts, "s1_db"))
    apis = [service(f"s{number}_api", "proxy", f"s{number}") for number in range(50)]
    (check,) = judge_aliases(cluster(*webs, *apis))
    assert check.is_note
    assert "several stacks also use" in check.text


def with_alias(name, alias):
    plain = service(name)
    networks = (model.NetworkAttachmentConfig(target="blue", aliases=(alias,)),)
    return replace(
        plain, spec=replace(plain.spec, task=replace(plain.spec.task, networks=networks))
    )


@pytest.mark.parametrize(
    ("name", "rival", "warns"),
    [
        ("web", "other", True),
        ("Web", "web2", True),
        ("web", "shop_web", True),
        ("shop_web", "other", True),
        ("shop_web", "shop_next", False),
        ("web", "web-canary", False),
    ],
)
def test_an_alias_that_is_the_name_of_another_service(name, rival, warns) -> None:
    facts = cluster(service(name, "blue"), with_alias(rival, name), service("aside", "blue"))
    checks = list(judge_aliases(facts))
    assert [check.is_note for check in checks] == [False] * warns
    for check in checks:
        assert f"the name of service {name} is also an alias of {rival}," in check.text
    assert list(judge_aliases(facts, name)) == list(judge_aliases(facts, rival)) == checks
    assert not list(judge_aliases(facts, "aside"))


def test_a_name_is_reported_once() -> None:
    (check,) = judge_aliases(cluster(*SHOP, service("db", "shop")))
    assert check.text.startswith("on network shop, the name of service db is also an alias")


def test_a_common_alias_is_deliberate() -> None:
    assert not list(judge_aliases(cluster(with_alias("old", "web"), with_alias("new", "web"))))


BLUE = network("blue", "10.0.1.0/24", "fd00:1::/64")
APP = service("app", "blue")


def hidden(*services, name="", networks=(BLUE,), **more):
    return list(judge_hidden_addresses(cluster(*services, networks=networks, **more), name))


@pytest.mark.parametrize(
    ("answer", "cause", "is_note"),
    [
        ({"routes": ("~10.0.1.128/25",)}, "the route to 10.0.1.128/25 on w1", False),
        ({"routes": ("10.0.0.0/16",)}, "the route to 10.0.0.0/16 on w1", False),
        ({"routes": ("~10.0.0.0/8",)}, "the route to 10.0.0.0/8 on w1", True),
        ({"routes": ("fd00:1::/64", "nonsense", "")}, "the route to fd00:1::/64 on w1", False),
        ({"gateways": ("10.0.1.254",)}, "the gateway 10.0.1.254 of w1", False),
        ({"name_servers": ("10.0.1.53", "?")}, "the name server 10.0.1.53 of w1", False),
        ({"data_path_addr": "10.0.1.7"}, "the address 10.0.1.7 of w1", False),
    ],
)
def test_what_a_host_routes_elsewhere(answer, cause, is_note) -> None:
    answers = {"w1": NodeFacts(**answer)}
    (check,) = hidden(APP, service("other"), answers=answers)
    assert check.text.startswith(f"network blue overlaps {cause}, so app cannot reach")
    assert check.is_note == is_note
    assert "--network-rm blue --network-add NEW app" in check.fix
    assert hidden(APP, name="app", answers=answers) == [check]
    assert not hidden(APP, service("other"), name="other", answers=answers)
    assert hidden(answers=answers)[0].is_note


def test_only_the_overlapping_subnet_is_named() -> None:
    (check,) = hidden(APP, answers={"w1": NodeFacts(routes=("fd00:1::/48",))})
    assert check.text.endswith("outside addresses in fd00:1::/64")
    (check,) = hidden(service("app", "blue", env=["DB=10.0.1.50"]))
    assert check.text.endswith("outside addresses in 10.0.1.0/24")


@pytest.mark.parametrize(
    ("route", "setting", "is_hidden"),
    [
        ("10.0.1.0/25", "", True),
        ("10.0.1.128/25", "", False),
        ("~10.0.0.0/8", "", False),
        ("", "DB=10.0.1.50", True),
    ],
)
def test_which_private_addresses_are_known_to_be_hidden(route, setting, is_hidden) -> None:
    app = service("app", "blue", env=[setting])
    facts = cluster(app, networks=[BLUE], answers={"w1": NodeFacts(routes=(route,))})
    assert bool(remedy_for_hidden(facts, "blue", "10.0.1.50")) == is_hidden


def test_the_label_counts_only_for_a_node_that_has_not_listed_its_routes() -> None:
    engine = model.EngineDescription(labels={ROUTES_LABEL: "10.0.1.0/24"})
    nodes = {"w1": model.Node(description=model.NodeDescription(engine=engine))}
    assert hidden(APP, nodes=nodes, answers={"w1": NodeFacts()})
    assert not hidden(APP, nodes=nodes, answers={"w1": NodeFacts(routes=("192.0.2.0/24",))})
    local = NodeFacts(overlaps=(SubnetOverlap(local_subnet="10.0.1.0/24"),))
    assert not hidden(APP, nodes=nodes, answers={"w1": local})


@pytest.mark.parametrize(
    ("setting", "address"),
    [
        ({"env": ["URL=postgres://me:hush@10.0.1.50:5432/a"]}, "10.0.1.50"),
        ({"args": ["http://[fd00:1::50]/"]}, "fd00:1::50"),
        ({"hosts": ["10.0.1.50 db"]}, "10.0.1.50"),
        ({"dns_config": {"nameservers": ["10.0.1.53"]}}, "10.0.1.53"),
        ({"env": ["A=10.0.1.16/28 10.0.1.0 10.0.1.255 10.0.1.1 10.0.2.5 1.10.0.1.5"]}, ""),
        ({"env": ["TASK=10.0.1.8", "VIP=10.0.1.9", "RESERVED=10.0.1.10"]}, ""),
    ],
)
def test_an_address_in_the_settings_that_nothing_on_the_network_has(setting, address) -> None:
    virtual = model.Endpoint(virtual_ips=(model.VirtualIP(network_id="blue", addr="10.0.1.9/24"),))
    db = replace(service("db", labels={"overswarm.address.2": "10.0.1.10"}), endpoint=virtual)
    task = model.Task(networks=(model.NetworkAttachment(network=BLUE, addresses=("10.0.1.8/24",)),))
    services = (service("shop_app", "blue", **setting), db)
    checks = hidden(*services, tasks=[task])
    assert len(checks) == bool(address)
    for check in checks:
        assert f"{address} in the settings of shop_app" in check.text
        assert "hush" not in check.text
        assert "stack file" in check.fix
        assert not check.is_note
    floating = replace(BLUE, driver_state=model.Driver(options={FLOATING_OPTION: "10.0.1.50"}))
    assert not hidden(*services, networks=[floating])


def test_the_ingress_network_hides_addresses_from_services_in_the_mesh() -> None:
    ingress = network("ingress", "10.0.0.0/24", ingress=True)
    virtual = model.Endpoint(virtual_ips=(model.VirtualIP(network_id="ingress"),))
    web = replace(service("web"), endpoint=virtual)
    answers = {"w1": NodeFacts(routes=("10.0.0.0/24",))}
    (check,) = hidden(web, name="web", networks=[ingress], answers=answers)
    assert "replace the ingress network" in check.fix


def test_many_networks_are_summarised() -> None:
    networks = [network(f"n{it:02}", f"10.0.{it}.0/24") for it in range(MAX_NETWORKS + 1)]
    services = [service(f"app{it.id}", it.id) for it in networks]
    for route, count in (("10.0.0.0/16", MAX_NETWORKS), ("~10.0.0.0/16", 1)):
        checks = hidden(*services, networks=networks, answers={"w1": NodeFacts(routes=(route,))})
        assert len(checks) == count
        assert f"other networks that overlap: n{count:02}" in checks[-1].text


@pytest.mark.parametrize(
    "symptom",
    [
        {"outage": "no leader"},
        {"errors": {"w1": "no answer"}},
        {"nodes": {"w1": model.Node(status=model.NodeStatus(state=model.NodeState.DOWN))}},
        {"answers": {"w1": NodeFacts(gossip_missing=("192.0.2.3",))}},
        {"connections": [Connection(source="m1", target="w1", port=7946, error="refused")]},
        {"probes": {("m1", "w1"): ProbeFacts()}},
    ],
)
def test_only_lost_contact_starts_the_search_for_duplicate_addresses(symptom) -> None:
    healthy = cluster(answers={"w1": NodeFacts()}, probes={("m1", "w1"): ProbeFacts(answered=True)})
    assert not healthy.has_lost_contact
    assert replace(healthy, **symptom).has_lost_contact
