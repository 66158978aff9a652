"""What is tied to a lost node follows its successor."""

import pytest
from support.managers.scheduling.checks import CONSTRAINTS, is_active
from support.managers.scheduling.queries import deploy, reasons, running
from support.managers.scheduling.services import constraints_of, labelled, make_spec, scaled

from manager.cluster.nodes import remove_node
from swarm.contract import STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.settings.compose import FIRST_NODE, HEALTH, PINNED_NODE
from swarm.settings.pins import pin_of

PIN = "node.id==n1"


@pytest.fixture(autouse=True)
def known_pins(monkeypatch):
    monkeypatch.setitem(CONSTRAINTS, PIN, lambda node: node.id == "n1")
    monkeypatch.setitem(CONSTRAINTS, "node.id==n2", lambda node: node.id == "n2")


def follow(world):
    world.call(lambda tx: world.follow_successor("web", "n1", "n2", tx))
    world.run(10)


def service(world):
    return world.store.view.services.require("web")


@pytest.mark.parametrize(
    ("labels", "constraints", "node"),
    [
        ({PINNED_NODE: "n1"}, [PIN], "n1"),
        ({PINNED_NODE: "n1"}, ["node.id==n2"], ""),
        ({PINNED_NODE: "", HEALTH: "patient"}, [PIN], ""),
        ({}, [PIN], ""),
        ({HEALTH: "patient"}, ["node.role==manager", PIN], "n1"),
        ({HEALTH: "patient"}, ["node.id == n1"], ""),
        ({HEALTH: "patient", FIRST_NODE: "n1"}, ["node.id == n1"], "n1"),
    ],
)
def test_only_our_constraints_are_pins(labels, constraints, node):
    assert pin_of(labelled(make_spec("web", constraints=constraints), labels)) == node


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("sticky", ["true", "false"])
def test_a_pinned_service_explains_its_wait_and_follows(world, sticky, is_removed):
    spec = world.spec("web", constraints=["node.labels.ok==yes", PIN], volume="data")
    deploy(world, labelled(spec, {PINNED_NODE: "n1", STICKY_LABEL: sticky}))
    world.update("web", lambda spec: scaled(spec, 2))
    world.run(10)
    with pytest.raises(PreconditionError, match="is not down"):
        follow(world)
    world.cut_off("n1")
    world.run(600)
    if is_removed:
        world.give_up("n1")
        world.call(lambda tx: remove_node(tx, "n1", {}, force=True))
        world.run(10)
    assert "swarm node replace n1 NODE" in reasons(world)[0]
    for _ in range(2):
        follow(world)
        assert [task.node_id for task in running(world) if is_active(task)] == ["n2", "n2"]
    for spec in (service(world).spec, service(world).previous_spec):
        assert list(constraints_of(spec.task)) == ["node.labels.ok==yes", "node.id==n2"]
    assert service(world).update_status is None


def test_a_job_begins_no_new_run(world):
    world.create(labelled(world.spec("web", "job", constraints=[PIN]), {PINNED_NODE: "n1"}))
    world.run(60)
    world.cut_off("n1")
    world.run(600)
    before = service(world).job_status
    follow(world)
    assert (pin_of(service(world).spec), service(world).job_status) == ("n2", before)


def test_replicas_on_other_nodes_keep_their_homes(world):
    deploy(world, labelled(world.spec("web", replicas=3), {STICKY_LABEL: "true"}))
    world.cut_off("n1")
    world.run(600)
    follow(world)
    assert sorted(task.node_id for task in running(world) if is_active(task)) == ["n2", "n2", "n3"]
