"""A moved replica can run on its new node, and becomes no second writer there."""

from dataclasses import replace

import pytest
from support.managers.scheduling.services import Revision, labelled, make_spec

from manager.cluster.homes import set_homes
from manager.cluster.services import create_service, remove_service
from manager.scheduler.relocation import MAX_OBJECTIONS, judge_release, judge_successor
from manager.scheduler.storage_users import Replica
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STACK_LABEL, STICKY_LABEL
from swarm.model import NodeAvailability, Task, TaskState, TaskStatus
from swarm.settings.compose import PINNED_NODE
from swarm.settings.one_off import ONE_OFF_LABEL, Origin
from swarm.specs import serialize_resources

COPY_OF_DB = Origin(
    service_id="db", name="db", slot=1, labels={STACK_LABEL: "shop"}, container_labels={}
)


@pytest.fixture
def tx(world):
    """The nodes n1 to n3, in a state that no scheduler changes."""
    world.run(1)
    with world.store.view.sandbox(world.now()) as sandbox:
        yield sandbox


def volume(source="data", *, read_only=False, subpath="", driver="", **options):
    details = {"subpath": subpath, "driver_config": {"name": driver, "options": options}}
    return {
        "type": "MOUNT_TYPE_VOLUME",
        "source": source,
        "read_only": read_only,
        "volume_options": details,
    }


def bind(source):
    return {"type": "MOUNT_TYPE_BIND", "source": source}


def add(tx, name, homes="", mount=None, *, labels=None, mode="replicated", place=None, **settings):
    """Create a service. It is sticky if it has homes, which are given in the order of the slots."""
    nodes = homes.split()
    replicas = settings.pop("replicas", len(nodes) or 1)
    spec = make_spec(name, mode, replicas, Revision(**settings))
    container = specs_pb2.ContainerSpec(
        image="app", mounts=[{"target": "/data", **mount}] if mount else []
    )
    task = replace(
        spec.task,
        container=container.SerializeToString(),
        placement=specs_pb2.Placement(**place or {}).SerializeToString(),
    )
    labels = {STACK_LABEL: "shop"} | (labels or ({STICKY_LABEL: "true"} if nodes else {}))
    create_service(tx, labelled(replace(spec, task=task), labels), service_id=name)
    if nodes:
        set_homes(tx, tx.services.require(name), dict(enumerate(nodes, 1)))


def pinned(node_id):
    return {"labels": {PINNED_NODE: node_id}, "place": {"constraints": [f"node.id=={node_id}"]}}


def run(tx, name, node_id, slot=1, state=TaskState.RUNNING, desired=TaskState.RUNNING):
    service = tx.services.require(name)
    gpus = tx.nodes.require(node_id).description.resources.generic
    task = Task(
        id=f"{name}{slot}{node_id}",
        service_id=name,
        service_annotations=service.spec.annotations,
        spec=service.spec.task,
        endpoint=service.endpoint,
        assigned_generic_resources=serialize_resources(gpus if service.spec.task.resources else ()),
        slot=slot,
        node_id=node_id,
        status=TaskStatus(state=state),
        desired_state=desired,
    )
    tx.create(task)


def release(tx, targets, node_id="", together=()):
    names = [target.split(".") for target in targets.split()]
    slots = [(tx.services.require(name), int(slot)) for name, slot in names]
    return judge_release(tx, slots, node_id, tx.now, together)


@pytest.fixture(params=["release", "replace"])
def move(request, tx):
    """Return the objections of either command to moving the given replicas from n1 to n2."""
    if request.param == "release":
        return lambda targets="db.1": release(tx, targets, "n2").objections
    return lambda _="": judge_successor(tx, "n1", "n2", tx.now).objections


def set_availability(tx, node_id, availability):
    node = tx.nodes.require(node_id)
    tx.update(replace(node, spec=replace(node.spec, availability=availability)))


@pytest.mark.parametrize(
    ("own", "other", "shared"),
    [
        (volume(), volume(), "data"),
        (volume(), volume("other"), ""),
        (volume("v{{.Task.Slot}}"), volume("v1"), "v1"),
        (volume("{{.Node.Hostname}}"), volume("n2"), "n2"),
        (volume("{{.Service.Name}}"), volume("{{.Service.Name}}"), ""),
        (volume("{{.Task.ID}}"), volume("{{.Task.ID}}"), ""),
        (bind("/srv/db/"), bind("/srv/db"), "/srv/db"),
        (volume(o="bind", device="/srv/db"), bind("/srv/db"), "/srv/db"),
        (bind("/run/docker.sock"), bind("/run/docker.sock"), ""),
        (volume(read_only=True), volume(), ""),
        (volume(), volume(read_only=True), ""),
        (volume(type="nfs"), volume(type="nfs"), ""),
        (volume(driver="plugin"), volume(driver="plugin"), ""),
        (volume(subpath="a"), volume(subpath="ab"), ""),
        (volume(subpath="a/b"), volume(subpath="a"), "data"),
        (volume(), volume(subpath="a"), "data"),
    ],
)
def test_which_mounts_are_the_same_storage(tx, move, own, other, shared):
    add(tx, "db", "n1", own)
    add(tx, "other", "n2", other)
    expected = f"db.1 and other.1 would both write to {shared} on n2"
    assert move() == ([expected] if shared else [])


@pytest.mark.parametrize(("source", "count"), [("data", 1), ("data{{.Task.Slot}}", 0)])
@pytest.mark.parametrize("replicas", [0, 1, 2])
def test_another_replica_of_the_service_counts_even_if_it_is_scaled_down(
    tx, move, source, count, replicas
):
    add(tx, "db", "n1 n2", volume(source), replicas=replicas)
    assert len(move()) == count


@pytest.mark.parametrize(
    ("settings", "task", "count"),
    [
        ({}, None, 0),
        ({}, {}, 1),
        ({}, {"desired": TaskState.SHUTDOWN}, 1),
        ({}, {"state": TaskState.SHUTDOWN}, 0),
        (pinned("n2"), None, 1),
        ({"mode": "global"}, None, 0),
        ({"mode": "global", "place": {"constraints": ["node.id!=n1"]}}, None, 1),
        ({"labels": {ONE_OFF_LABEL: str(COPY_OF_DB)}, "mode": "job"}, {}, 0),
    ],
)
def test_services_that_are_not_sticky(tx, move, settings, task, count):
    add(tx, "db", "n1", volume())
    add(tx, "other", mount=volume(), **settings)
    if task is not None:
        run(tx, "other", "n2", **task)
    assert len(move()) == count


@pytest.mark.parametrize(("mount", "count"), [(bind("/mnt/nfs"), 0), (volume(), 1)])
def test_only_a_path_can_be_declared_shared_by_the_other_service(tx, move, mount, count):
    add(tx, "db", "n1", mount)
    add(tx, "other", mount=mount, labels={STICKY_LABEL: "false"})
    run(tx, "other", "n2")
    assert len(move()) == count


@pytest.mark.parametrize(("own", "other", "count"), [(0, 0, 1), (1, 0, 1), (1, 1, 0)])
def test_pinned_services_share_a_volume_only_if_both_declare_it(tx, own, other, count):
    for name, node_id, is_declared in (("app", "n1", own), ("db", "n2", other)):
        settings = pinned(node_id)
        settings["labels"] |= {STICKY_LABEL: "false"} if is_declared else {}
        add(tx, name, mount=volume(), **settings)
    assert len(judge_successor(tx, "n1", "n2", tx.now).objections) == count


def test_replicas_that_share_a_volume_may_go_on(tx, move):
    add(tx, "db", "n1 n1", volume())
    add(tx, "backup", "n1", volume())
    assert move("db.1 db.2 backup.1") == []
    assert release(tx, "db.1 db.1", "n1") == ([], ["n1", "n1"])


def test_replicas_from_different_nodes_do_not_meet(tx):
    add(tx, "db", "n1 n3", volume())
    assert release(tx, "db.1 db.2", "n2").objections == [
        "db.2 and db.1 would both write to data on n2"
    ]
    assert release(tx, "db.1", "n3", together={Replica("db", 2)}).objections == []


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"place": {"constraints": ["node.hostname!=n2"]}}, "constraints not satisfied"),
        ({"place": {"max_replicas": 1}}, "max replicas per node"),
        ({"place": {"platforms": [{"os": "windows"}]}}, "unsupported platform"),
        ({"host_port": 80}, "port already in use"),
        ({"gpus": 1}, "insufficient resources"),
    ],
)
@pytest.mark.parametrize("neighbour", ["running", "waiting", "scaled to 0"])
def test_the_schedulers_rules_apply(tx, move, settings, reason, neighbour):
    add(tx, "db", "n1 n2", replicas=0 if neighbour == "scaled to 0" else 2, **settings)
    if neighbour == "running":
        run(tx, "db", "n2", slot=2)
    (objection,) = move()
    assert objection.startswith("db.1 cannot run on n2, which is not suitable (")
    assert reason in objection


@pytest.mark.parametrize(
    ("availability", "word"),
    [(NodeAvailability.DRAIN, "drained"), (NodeAvailability.PAUSE, "paused")],
)
def test_the_node_must_be_active(tx, move, availability, word):
    add(tx, "db", "n1")
    set_availability(tx, "n2", availability)
    assert move() == [f"db.1 cannot run on n2, which is {word}"]


def test_the_replicas_of_one_command_compete_for_room(tx, move):
    add(tx, "a", "n1", gpus=1)
    add(tx, "b", "n1", gpus=1)
    (objection,) = move("a.1 b.1")
    assert objection.startswith("b.1 cannot run")


def test_what_does_not_stay_running_takes_no_room(tx, move):
    add(tx, "db", "n1 n2", replicas=1, gpus=1)
    add(tx, "job", "n1", mode="job", gpus=1)
    add(tx, "idle", "n2", replicas=0, gpus=1)
    add(tx, "stopping", gpus=1, host_port=80)
    add(tx, "web", "n1", host_port=80)
    run(tx, "stopping", "n2", desired=TaskState.SHUTDOWN)
    assert move("db.1 job.1 web.1") == []


def test_a_job_must_fit_on_the_empty_node(tx, move):
    add(tx, "db", "n1", mode="job", gpus=2)
    assert "insufficient resources" in move()[0]


def test_a_replica_is_not_in_its_own_way(tx, move):
    add(tx, "db", "n1", volume(), host_port=80)
    run(tx, "db", "n2")
    assert move() == []


@pytest.mark.parametrize(("homes", "count"), [("n1 n2", 1), ("n1 n1 n3", 0)])
def test_the_homes_of_a_removed_service_are_not_joined(tx, homes, count):
    add(tx, "db", homes, volume())
    remove_service(tx, "db")
    assert len(judge_successor(tx, "n1", "n2", tx.now).objections) == count


def test_without_a_node_the_scheduler_is_kept_from_another_replicas_volume(tx):
    add(tx, "alone", "n1", volume("own"))
    add(tx, "db", "n1 n2", volume())
    add(tx, "busy", replicas=3)
    for slot in (1, 2, 3):
        run(tx, "busy", "n3", slot)
    set_availability(tx, "n1", NodeAvailability.DRAIN)
    assert release(tx, "alone.1 db.1") == ([], ["", "n3"])
    set_availability(tx, "n3", NodeAvailability.PAUSE)
    assert release(tx, "db.1").objections == [
        "db.1 and db.2 would both write to data on n2, and no other node is suitable"
    ]


def test_replicas_of_removed_nodes_are_released_to_different_ones(tx):
    add(tx, "db", "gone1 gone2", volume())
    assert release(tx, "db.1 db.2") == ([], ["n1", "n2"])


def test_further_objections_are_counted(tx):
    add(tx, "db", "n1 " * (MAX_OBJECTIONS + 2))
    set_availability(tx, "n2", NodeAvailability.DRAIN)
    objections = judge_successor(tx, "n1", "n2", tx.now).objections
    assert objections[MAX_OBJECTIONS:] == ["and 2 more like these"]


def test_a_release_to_the_present_home_is_no_move(tx):
    add(tx, "db", "n1")
    set_availability(tx, "n1", NodeAvailability.DRAIN)
    assert release(tx, "db.1", "n1").objections == []


@pytest.mark.parametrize(("has_task", "count"), [(False, 0), (True, 1)])
def test_a_slot_that_is_scaled_away_needs_no_room(tx, move, has_task, count):
    add(tx, "db", "n2 n1", replicas=1, place={"max_replicas": 1})
    run(tx, "db", "n2")
    if has_task:
        run(tx, "db", "n1", slot=2)
    assert len(move("db.2")) == count


def test_the_chosen_node_has_room_beside_its_waiting_replicas(tx):
    add(tx, "db", "gone n1", volume(), gpus=1)
    add(tx, "waiting", "n2", gpus=1)
    assert release(tx, "db.1") == ([], ["n3"])
