"""What a project takes for granted on one host holds in a swarm, or the plan says otherwise."""

from dataclasses import replace

import pytest

from manager.cluster.annotations import check_name
from swarm.reports.facts import InventoryFacts, VolumeFacts
from swarmctl.deploy.model import Project
from swarmctl.deploy.plan import describe, plan
from swarmctl.deploy.translate import complete, translate

ON_M2 = {"deploy": {"placement": {"constraints": ["node.hostname!=m1"]}}}
SITE = {"environment": {"VIRTUAL_HOST": "example.com"}}
NFS = {"type": "nfs", "device": ":/old"}


def mounting(*sources):
    kinds = {source: "bind" if source.startswith("/") else "volume" for source in sources}
    return {
        "volumes": [
            {"type": kind, "source": key, "target": f"/mnt/{key}"} for key, kind in kinds.items()
        ]
    }


PROXY = mounting("/var/run/docker.sock")


def deploy(cluster, name="shop", networks=None, data=None, **services):
    config = {
        "name": name,
        "services": {key: {"image": "app", **settings} for key, settings in services.items()},
        "networks": networks or {},
        "volumes": {
            "data": {"name": "shop_data", **(data or {})},
            "run": {"name": "shop_run", "driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
        },
    }
    project = Project(config, "/project")
    stack = translate(project, cluster)
    complete(project, stack, cluster)
    assert stack.report.errors == []
    return stack


def nodes(stack, cluster):
    return {
        item.key: " ".join(sorted(cluster.allowed_nodes(item.spec)))
        for item in stack.services.values()
    }


def shown(stack, cluster):
    return "\n".join([*stack.report.warnings, *describe(stack, cluster, plan(stack, cluster))])


def actions(stack, cluster):
    return {step.action for step in plan(stack, cluster)}


def with_volume(cluster, node, **facts):
    volumes = (VolumeFacts(name="shop_data", **facts),)
    return replace(cluster, inventories={node: InventoryFacts(volumes=volumes)})


@pytest.mark.parametrize(
    ("services", "node"),
    [
        ({"a": mounting("run"), "b": mounting("run")}, "m1"),
        ({"a": mounting("run"), "b": mounting("run"), "c": mounting("run") | ON_M2}, "m2"),
        ({"a": mounting("run"), "b": mounting("run", "data")}, "m2"),
        ({"a": mounting("run") | {"scale": 2}}, "m1"),
        ({"proxy": PROXY, "site": SITE}, "m1"),
        ({"proxy": PROXY | ON_M2, "site": SITE}, "m2"),
        ({"proxy": PROXY, "site": {"labels": {"example.route": "/"}}}, "m1"),
        ({"site": {"labels": {"caddy": "example.com"}}}, "m1"),
    ],
)
def test_tied_services_stay_on_one_node(cluster, deployed, services, node):
    stack = deploy(with_volume(cluster, "m2"), **services)
    assert nodes(stack, cluster) == dict.fromkeys(services, node)
    running = with_volume(deployed(stack, node), "m2")
    assert actions(deploy(running, **services), running) == {"keep"}


def test_a_tie_moves_no_data_and_leaves_other_services_free(cluster):
    cluster = with_volume(cluster, "m2")
    stack = deploy(cluster, proxy=PROXY, blog=SITE | mounting("data"), site=SITE, cache={})
    assert nodes(stack, cluster) == {"proxy": "m1", "site": "m1", "blog": "m2", "cache": "m1 m2"}
    assert "finds blog only on its own node, but they may run on" in shown(stack, cluster)
    assert "docker.sock lists only the containers on its own node" in stack.report.warnings[0]


def test_a_site_joins_the_proxy_of_another_project(cluster, deployed):
    running = deployed(deploy(cluster, "edge", proxy=PROXY | ON_M2), "m2")
    assert nodes(deploy(running, site=SITE), cluster) == {"site": "m2"}


def test_a_constraint_says_where_an_unknown_proxy_is(cluster):
    assert deploy(cluster, site=SITE | ON_M2).report.warnings == []


def test_the_plan_says_why_a_deployed_service_moves(cluster, deployed):
    running = deployed(deploy(cluster, site=SITE), "m2")
    running.services["shop_site"].spec.task.placement.ClearField("constraints")
    stack = deploy(running, site=SITE)
    assert actions(stack, running) == {"restart"}
    assert "runs only on m1: another program finds site by VIRTUAL_HOST" in shown(stack, running)


def test_options_that_the_file_has_dropped_since_down_are_refused(cluster):
    by_hand = with_volume(cluster, "m2", driver="local", options=NFS)
    deploy(by_hand, db=mounting("data"))
    deploy(with_volume(cluster, "m2", driver="local", stack="shop"), db=mounting("data"))
    own = with_volume(cluster, "m2", driver="local", options=NFS, stack="shop")
    deploy(own, data={"driver_opts": NFS}, db=mounting("data"))
    deploy(own, data={"external": True}, db=mounting("data"))
    with pytest.raises(AssertionError, match="it exists on m2 with a driver or options"):
        deploy(own, db=mounting("data"))


def test_the_labels_of_an_existing_volume_restart_nothing(cluster, deployed):
    running = with_volume(deployed(deploy(cluster, db=mounting("data"))), "m1")
    stack = deploy(running, data={"labels": {"backup": "daily"}}, db=mounting("data"))
    assert "restart" not in actions(stack, running)
    assert "the change of its labels is ignored" in shown(stack, running)


def test_every_network_gets_a_valid_name_of_its_own(cluster):
    names = ["meet.jitsi", "meet-jitsi", "_a", "a_", "n" * 64, "n" * 65, "."]
    networks = {name: {"name": name} for name in names}
    stack = deploy(cluster, networks=networks, xmpp={"networks": {"meet.jitsi": None}})
    assert len(stack.networks) == len(names)
    for name in stack.networks:
        check_name(name)
    (attachment,) = stack.services["shop_xmpp"].spec.task.networks
    assert attachment.target in stack.networks
    assert attachment.aliases == ["xmpp", "xmpp.meet.jitsi"]
    assert "stands for meet.jitsi" in shown(stack, cluster)


def test_the_plan_describes_addresses_once(cluster):
    networks = {"net": {"name": "net", "ipam": {"config": [{"subnet": "172.29.0.0/24"}]}}}
    attached = {"networks": {"net": None}}
    text = shown(deploy(cluster, networks=networks, a=attached, b=attached), cluster)
    assert text.count("virtual address") == text.count("its gateway is not the host") == 1


@pytest.mark.parametrize(("constraint", "is_stuck"), [("node.id==m1", True), ("node.id!=x", False)])
def test_start_first_needs_a_node_with_the_port_free(cluster, constraint, is_stuck):
    settings = {
        "update_config": {"order": "start-first"},
        "placement": {"constraints": [constraint]},
    }
    web = {"ports": [{"target": 80, "published": "80", "mode": "host"}], "deploy": settings}
    assert ("use the order stop-first" in shown(deploy(cluster, web=web), cluster)) is is_stuck


@pytest.mark.parametrize(("source", "warns"), [("data", False), ("/srv", True)])
def test_only_a_host_path_needs_an_selinux_label(cluster, source, warns):
    web = mounting(source)
    web["volumes"][0]["bind"] = {"selinux": "z"}
    assert ("chcon" in shown(deploy(cluster, web=web), cluster)) is warns


@pytest.mark.parametrize(
    ("settings", "harmless", "sentence"),
    [
        (
            {"environment": {"A": "{{.Task.Slot}}", "B": None}},
            {"environment": {"A": "{{.Name}}"}},
            "placeholders in A are expanded",
        ),
        (
            {"extra_hosts": ["db=10.0.0.1", "db=10.0.0.2"]},
            {"extra_hosts": ["db=10.0.0.1", "db=fd00::1"]},
            "the addresses of db are sorted",
        ),
        ({"mem_reservation": "16777216"}, {"mem_limit": "16777216"}, "sets no soft limit"),
        ({"links": ["db:sql"]}, {"links": ["db", "db:db"]}, "is an alias of db"),
    ],
)
def test_a_setting_with_another_effect_is_named(cluster, deployed, settings, harmless, sentence):
    stack = deploy(cluster, web=settings, db={})
    assert sentence in shown(stack, cluster)
    assert sentence not in shown(stack, deployed(stack))
    assert sentence not in shown(deploy(cluster, web=harmless, db={}), cluster)


def test_a_service_with_net_admin_learns_of_its_interfaces(cluster):
    def notes(*, internal=False, **settings):
        networks = {"net": {"name": "net", "internal": internal}}
        stack = deploy(cluster, networks=networks, vpn={"networks": {"net": None}, **settings})
        text = shown(stack, cluster)
        return "eth0 is no longer the way out" in text, "interface-names=docker" in text

    labelled = {"labels": {"overswarm.interface-names": "docker"}}
    assert notes(cap_add=["NET_RAW"]) == (False, False)
    assert notes(cap_add=["NET_ADMIN"]) == (True, True)
    assert notes(cap_add=["ALL"], deploy=labelled) == (True, False)
    assert notes(cap_add=["NET_ADMIN"], internal=True) == (False, True)


@pytest.mark.parametrize(
    ("port", "settings", "count"),
    [({}, {}, 1), ({"mode": "host"}, {}, 0), ({}, {"network_mode": "host"}, 0)],
)
def test_the_plan_says_once_how_a_proxy_on_the_host_appears(cluster, port, settings, count):
    services = {
        key: {"ports": [{"target": 80, "published": number, **port}], **settings}
        for key, number in (("web", "8080"), ("api", "8081"))
    }
    assert shown(deploy(cluster, **services), cluster).count("169.254.6.5") == count
