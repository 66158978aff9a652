"""A deployment follows what the nodes say about their volumes and ports."""

from dataclasses import replace

import pytest

from swarm.model import (
    EngineDescription,
    Node,
    NodeAvailability,
    NodeDescription,
    NodeSpec,
    NodeState,
    NodeStatus,
)
from swarm.reports.facts import InventoryFacts, ListenerFacts, VolumeFacts
from swarm.settings.compose import FIRST_NODE
from swarmctl.deploy.model import Container, Project
from swarmctl.deploy.pins import pinned_node, remove_first_pin
from swarmctl.deploy.plan import describe, plan
from swarmctl.deploy.translate import complete, translate

DATA = {"volumes": [{"type": "volume", "source": "data", "target": "/data"}]}
EXTERNAL = {"volumes": [{"type": "volume", "source": "old", "target": "/data"}]}
WORKERS = {"deploy": {"placement": {"constraints": ["node.hostname!=m1"]}}}
PORT = {"ports": [{"target": 80, "published": "8080"}]}
GATEWAY = {"extra_hosts": ["host.docker.internal=host-gateway"]}


def deploy(cluster, *, prune=False, **services):
    config = {
        "name": "shop",
        "services": {key: {"image": "app", **settings} for key, settings in services.items()},
        "volumes": {key: {"name": f"shop_{key}"} for key in ("data", "more")},
    }
    config["volumes"]["old"] = {"name": "old", "external": True}
    project = Project(config, "/project")
    stack = translate(project, cluster, prune=prune)
    complete(project, stack, cluster)
    return stack


@pytest.fixture
def cluster(cluster):
    status = NodeStatus(state=NodeState.READY)
    third = Node(id="m3", description=NodeDescription(hostname="m3"), status=status)
    nodes = {**cluster.nodes, "m3": third}
    return replace(cluster, nodes=nodes, inventories=dict.fromkeys(nodes, InventoryFacts()))


def having(cluster, *nodes, name="shop_data", **fields):
    facts = InventoryFacts(volumes=(VolumeFacts(name=name, **fields),))
    return replace(cluster, inventories=cluster.inventories | dict.fromkeys(nodes, facts))


def silent(cluster, node):
    answers = {key: facts for key, facts in cluster.inventories.items() if key != node}
    return replace(cluster, inventories=answers, unasked=frozenset({node}))


def of_docker(cluster, node):
    description = NodeDescription(hostname=node, engine=EngineDescription())
    nodes = cluster.nodes | {node: replace(cluster.nodes[node], description=description)}
    return silent(replace(cluster, nodes=nodes), node)


def on(constraint):
    return {"deploy": {"placement": {"constraints": [f"node.hostname{constraint}"]}}}


def refusal(stack):
    (error,) = stack.report.errors
    return error


def answering(state, cluster):
    return replace(state, nodes=cluster.nodes, inventories=cluster.inventories)


def only(stack, *warnings):
    """Return a stack's only service, after checking that it has exactly these warnings."""
    assert stack.report.errors == []
    assert len(stack.report.warnings) == len(warnings), stack.report.warnings
    for text, warning in zip(warnings, stack.report.warnings, strict=True):
        assert text in warning
    (service,) = stack.services.values()
    return service


def test_a_new_volume_starts_here_and_is_not_pinned_for_good(cluster, deployed):
    stack = deploy(cluster, db=DATA)
    assert (only(stack).first_node, pinned_node(only(stack).spec)) == ("m1", "")
    later = deploy(having(deployed(stack), "m1"), db=DATA)
    assert not only(later).spec.task.placement.constraints


def test_the_label_makes_a_pin_temporary_however_it_is_spelt(cluster):
    spec = only(deploy(cluster, db=DATA)).spec
    assert spec.annotations.labels[FIRST_NODE] == "m1"
    assert (spec.task.placement.constraints, pinned_node(spec)) == (["node.id==m1"], "")
    spec.task.placement.constraints[:] = ["node.id == m1", "node.role==manager"]
    assert pinned_node(spec) == ""
    remove_first_pin(spec)
    assert spec.task.placement.constraints == ["node.role==manager"]
    assert FIRST_NODE not in spec.annotations.labels


def test_a_drained_node_gets_no_new_volume(cluster):
    drained = replace(cluster.nodes["m1"], spec=NodeSpec(availability=NodeAvailability.DRAIN))
    assert not only(
        deploy(replace(cluster, nodes=cluster.nodes | {"m1": drained}), db=DATA)
    ).first_node


def test_a_volume_is_found_under_any_service_name(cluster):
    assert only(deploy(having(cluster, "m2"), renamed=DATA)).first_node == "m2"
    reader = {"volumes": [DATA["volumes"][0] | {"read_only": True}]}
    assert pinned_node(only(deploy(having(cluster, "m2"), reader=reader)).spec) == "m2"


def test_a_home_yields_to_the_volume_only_if_it_is_known_to_lack_it(cluster):
    moved = replace(having(cluster, "m3"), homes={"shop_db": {"m2"}})
    service = only(deploy(moved, db=DATA))
    assert (service.first_node, service.new_home) == ("m3", "m3")
    for state in (of_docker(moved, "m2"), having(moved, "m2")):
        service = only(deploy(state, db=DATA))
        assert (service.first_node, service.new_home) == ("", "")


@pytest.mark.parametrize(
    ("before", "node", "after", "homes"),
    [
        ({}, "m2", DATA, ["m1"]),
        ({}, "m2", DATA | {"scale": 2}, ["m1"]),
        ({}, "m1", DATA | WORKERS, [""]),
        ({}, "m1", DATA, []),
        (DATA, "m2", DATA, []),
        (DATA | {"deploy": {"labels": {"overswarm.sticky": "false"}}}, "m2", DATA, []),
    ],
)
def test_a_service_may_move_to_its_first_volume(cluster, deployed, before, node, after, homes):
    state = answering(deployed(deploy(cluster, db=before), node), cluster)
    assert list(only(deploy(state, db=after)).released_slots.values()) == homes


def test_a_running_service_keeps_its_copy(cluster, deployed):
    running = answering(deployed(deploy(cluster, db=DATA), "m2"), having(cluster, "m1", "m2"))
    assert only(deploy(running, db=DATA)).data_nodes == {"m2"}


@pytest.mark.parametrize("home", ["shop_db", "shop_renamed"])
@pytest.mark.parametrize("copies", [(), ("m3",)])
def test_a_silent_node_that_has_run_the_project_blocks_until_it_is_removed(cluster, home, copies):
    state = replace(having(cluster, *copies), homes={home: {"m2"}}, home_slots={home: {1: "m2"}})
    outage = state.inventories | {"m2": InventoryFacts(volumes_error="the engine is down")}
    for blocked in (silent(state, "m2"), replace(state, inventories=outage)):
        assert "'swarm node rm --force m2'" in refusal(deploy(blocked, db=DATA))
    removed = replace(silent(state, "m2"), unasked=frozenset())
    removed = replace(removed, nodes={key: cluster.nodes[key] for key in ("m1", "m3")})
    assert only(deploy(removed, db=DATA)).first_node == (*copies, "m1")[0]
    released = only(deploy(removed, db=DATA | WORKERS)).released_slots
    assert released == ({1: ""} if home == "shop_db" else {})


def test_a_task_shows_that_a_node_has_run_the_project(cluster, deployed):
    state = silent(answering(deployed(deploy(cluster, web={}), "m2"), cluster), "m2")
    assert not deploy(state, web={}, db=DATA).report.errors
    state.tasks[0].status.container.container_id = "container"
    assert "its data may be on m2" in refusal(deploy(state, web={}, db=DATA))
    assert not deploy(state, web={}).report.errors


def test_a_silent_node_blocks_no_volume_whose_place_is_known(cluster, deployed):
    only(deploy(replace(silent(cluster, "m2"), homes={"blog_db": {"m2"}}), db=DATA))
    homes = {"shop_db": {"m3"}, "shop_cache": {"m2"}}
    only(deploy(replace(silent(having(cluster, "m3"), "m2"), homes=homes), db=DATA))
    running = silent(answering(deployed(deploy(cluster, db=DATA), "m2"), cluster), "m2")
    assert not deploy(running, db=DATA).report.errors
    never_run = replace(running, tasks=[], homes={"shop_cache": {"m2"}})
    assert not deploy(never_run, db=DATA).report.errors


def test_a_node_of_docker_blocks_only_for_the_data_of_a_removed_service(cluster):
    state = replace(of_docker(cluster, "m2"), homes={"shop_old": {"m2"}})
    assert "add a constraint for that node, or create" in refusal(deploy(state, db=DATA))
    only(deploy(state, db=DATA | on("==m2")))
    only(deploy(having(state, "m1", is_empty=True), db=DATA))
    assert not deploy(state, db=DATA, old={}).report.errors


def test_one_of_several_copies_is_not_guessed(cluster):
    both = having(cluster, "m2", "m3")
    assert "it has data on m2, m3: add a constraint" in refusal(deploy(both, db=DATA))
    assert only(deploy(both, db=DATA | on("==m3"))).data_nodes == {"m3"}
    assert only(deploy(having(both, "m1", "m2", is_empty=True), db=DATA)).first_node == "m3"
    only(deploy(having(cluster, "m2", "m3", is_empty=True), db=DATA))
    only(deploy(both, reader={"volumes": [DATA["volumes"][0] | {"read_only": True}]}))
    only(deploy(having(cluster, "m2", "m3", name="old", options={"type": "nfs"}), db=EXTERNAL))
    container = Container("old", {}, is_running=False, written=["shop_data"])
    used_here = replace(having(both, "m1"), containers=[container])
    assert only(deploy(used_here, db=DATA)).first_node == "m1"


def test_constraints_may_not_lead_away_from_the_data(cluster):
    state = having(cluster, "m2")
    for excluded in (state, having(state, "m3", is_empty=True)):
        assert "which the constraints exclude" in refusal(deploy(excluded, db=DATA | on("==m3")))
    only(deploy(having(state, "m3"), db=DATA | on("==m3")))
    only(deploy(having(cluster, "m2", is_empty=True), db=DATA | on("==m3")))


def test_spread_replicas_must_find_their_copies(cluster):
    def spread(*constraints):
        placement = {"max_replicas_per_node": 1, "constraints": list(constraints)}
        return DATA | {"scale": 2, "deploy": {"placement": placement}}

    assert "may start on other nodes" in refusal(deploy(having(cluster, "m2", "m3"), db=spread()))
    only(deploy(having(cluster, "m2"), db=spread("node.hostname!=m1")))
    only(deploy(having(cluster, "m1", "m2", "m3"), db=spread()))


def test_volumes_on_two_nodes_are_an_error(cluster):
    both = {"volumes": [*DATA["volumes"], {"type": "volume", "source": "more", "target": "/more"}]}
    (error,) = deploy(having(having(cluster, "m2"), "m3", name="shop_more"), db=both).report.errors
    assert "split between m2, m3" in error


@pytest.mark.parametrize("settings", [{}, WORKERS, {"deploy": {"mode": "global"}}])
def test_an_external_volume_that_no_node_has_is_an_error(cluster, deployed, settings):
    running = answering(deployed(deploy(cluster, db=DATA | settings), "m2"), cluster)
    for state in (cluster, running):
        (error,) = deploy(state, db=EXTERNAL | settings).report.errors
        assert "no node has the external volume old" in error
        everywhere = having(state, *cluster.nodes, name="old", is_empty=True)
        assert not deploy(everywhere, db=EXTERNAL | settings).report.errors


@pytest.mark.parametrize(
    "settings", [{"mode": "global"}, {"labels": {"overswarm.sticky": "false"}}]
)
def test_an_external_volume_must_be_wherever_its_service_may_run(cluster, deployed, settings):
    state = having(cluster, "m2", name="old")
    stack = deploy(state, db=EXTERNAL | {"deploy": settings})
    assert "old is missing on m1, m3" in refusal(stack)
    only(deploy(state, db=EXTERNAL | {"deploy": settings | on("==m2")["deploy"]}))
    only(deploy(answering(deployed(stack, "m2"), state), db=EXTERNAL | {"deploy": settings}))


def test_an_external_volume_is_not_presumed_to_exist(cluster, deployed):
    running = answering(deployed(deploy(cluster, db={})), cluster)
    for state in (silent(running, "m2"), of_docker(cluster, "m2")):
        assert "m2 cannot be asked" in refusal(deploy(state, db=EXTERNAL | WORKERS))
    only(deploy(of_docker(cluster, "m2"), db=EXTERNAL | on("==m2")))
    assert "no node has" in refusal(deploy(cluster, db=EXTERNAL | on("==m4")))
    in_use = answering(deployed(deploy(cluster, db=EXTERNAL), "m2"), cluster)
    assert "no node has" in refusal(deploy(in_use, db=EXTERNAL))
    assert not deploy(silent(in_use, "m2"), db=EXTERNAL).report.errors


def test_the_plan_names_the_shared_volume_and_where_it_is(cluster):
    both = {"volumes": [*DATA["volumes"], {"type": "volume", "source": "more", "target": "/more"}]}
    notes = deploy(having(cluster, "m2"), db=DATA, backup=both).services["shop_db"].notes
    assert "runs only on m2: several tasks share shop_data; that node has shop_data" in notes
    notes = deploy(cluster, db=both | {"scale": 2}).services["shop_db"].notes
    assert "runs only on m1: several tasks share shop_data, shop_more" in notes


@pytest.mark.parametrize(
    "entry",
    [
        {"type": "volume", "target": "e:/d"},  # how Compose reads "e:/d"
        {"type": "bind", "source": "e:/d", "target": "ro"},  # and "e:/d:ro"
    ],
)
def test_a_mount_with_a_drive_letter_is_an_error(cluster, entry):
    (error,) = deploy(cluster, db={"volumes": [entry]}).report.errors
    assert "e:/d is not an absolute path" in error


def test_a_relative_target_is_refused_unless_it_is_deployed(cluster, deployed):
    relative = {"volumes": [DATA["volumes"][0] | {"target": "data"}]}
    stack = deploy(cluster, db=relative)
    assert stack.report.errors == ["service db: data is not an absolute path: write /data"]
    again = deploy(having(deployed(stack), "m1"), db=relative)
    assert [mount.target for mount in only(again).spec.task.container.mounts] == ["/data"]


def test_a_writer_on_the_volumes_node_is_an_error(cluster):
    (error,) = deploy(having(cluster, "m2", writers=("old",)), db=DATA).report.errors
    assert "container old on m2" in error


def test_nodes_with_one_name_are_told_apart(cluster):
    twin = replace(cluster.nodes["m2"], description=NodeDescription(hostname="m1"))
    twins = replace(cluster, nodes=cluster.nodes | {"m2": twin})
    assert twins.hostnames(["m1", "m2", "m3"]) == "m1 (m1), m1 (m2), m3"


def listening(cluster, address, protocol="tcp"):
    listener = ListenerFacts(protocol=protocol, address=address, port=8080)
    facts = InventoryFacts(listeners=(listener,), addresses=("127.0.0.1", "10.0.0.2"))
    return replace(cluster, inventories=cluster.inventories | {"m2": facts})


@pytest.mark.parametrize(
    ("listener", "host_ip", "errors", "warnings"),
    [
        ("0.0.0.0", "", 1, 0),
        ("::", "127.0.0.1", 1, 0),
        ("10.0.0.2", "10.0.0.2", 1, 0),
        ("127.0.0.1", "", 0, 1),
        ("127.0.0.53", "", 0, 0),
        ("10.0.0.2", "127.0.0.1", 0, 0),
        ("0.0.0.0", "10.0.0.1", 0, 0),
    ],
)
def test_a_port_that_is_taken_on_any_node(cluster, listener, host_ip, errors, warnings):
    web = {"ports": [PORT["ports"][0] | {"host_ip": host_ip}]}
    report = deploy(replace(listening(cluster, listener), node_id="m2"), web=web).report
    assert (len(report.errors), len(report.warnings)) == (errors, warnings)
    from_elsewhere = deploy(listening(cluster, listener), web=web).report
    assert (from_elsewhere.errors, from_elsewhere.warnings) == ([], report.errors + report.warnings)
    assert all("8080/tcp" in text and "m2" in text for text in report.errors + report.warnings)


def test_an_older_conflict_blocks_no_release(cluster, deployed):
    running = answering(deployed(deploy(cluster, web=PORT)), listening(cluster, "0.0.0.0"))
    only(deploy(replace(running, node_id="m2"), web=PORT), "port 8080/tcp on m2")
    only(deploy(listening(cluster, "0.0.0.0", "udp"), web=PORT))
    only(deploy(silent(cluster, "m2"), web=PORT), "m2 could not be asked whether port 8080/tcp")


@pytest.mark.parametrize("settings", [PORT, DATA])
def test_prune_makes_way_for_a_renamed_service(cluster, deployed, settings):
    running = deployed(deploy(cluster, old=settings, other={}))
    (error,) = deploy(running, new=settings).report.errors
    assert "--prune" in error
    stack = deploy(running, prune=True, new=settings)
    assert only(stack).replaces == {"shop_old"}
    assert "shop_old before shop_new" in " ".join(
        " ".join(describe(stack, running, plan(stack, running))).split()
    )


def test_a_port_moves_between_services_unless_each_waits_for_the_other(cluster, deployed):
    running = deployed(deploy(cluster, web=PORT))
    stack = deploy(running, proxy=PORT, web={})
    assert (stack.report.errors, stack.services["shop_proxy"].waits_for) == ([], {"shop_web"})
    (error,) = deploy(running, proxy=PORT, web={"depends_on": {"proxy": {}}}).report.errors
    assert "shop_web already publishes" in error


@pytest.mark.parametrize(
    "settings",
    [
        GATEWAY,
        {"environment": {"DB": "postgres://172.17.0.1:5432"}},
        {"dns": ["172.17.0.1"]},
        {"logging": {"driver": "fluentd"}},
        {"logging": {"driver": "gelf", "options": {"gelf-address": "udp://127.0.0.1:12201"}}},
        {"ports": [PORT["ports"][0] | {"mode": "host"}]},
    ],
)
def test_an_address_of_the_host_ties_a_service_to_it(cluster, deployed, settings):
    stack = deploy(cluster, app=settings)
    assert pinned_node(only(stack).spec) == "m1"
    from_another_manager = deploy(replace(deployed(stack), node_id="m2"), app=settings)
    assert pinned_node(only(from_another_manager).spec) == "m1"


def test_a_tie_moves_neither_data_nor_a_service_that_already_has_it(cluster, deployed):
    warning = "uses host-gateway, but may run on another node"
    assert only(deploy(having(cluster, "m2"), app=DATA | GATEWAY), warning).first_node == "m2"
    running = deployed(deploy(cluster, app=GATEWAY), "m2")
    running.services["shop_app"].spec.task.placement.ClearField("constraints")
    assert not pinned_node(only(deploy(running, app=GATEWAY), warning).spec)
    assert not pinned_node(only(deploy(cluster, app={"dns": ["172.17.0.10"]})).spec)
