"""The managers refuse a second writer of another project's data, and place no task beside one."""

from dataclasses import replace

import pytest
from support.managers.scheduling.checks import CONSTRAINTS
from support.managers.scheduling.queries import end, load, reasons, running, seconds_until, tasks
from support.managers.scheduling.services import constrained, labelled, scaled

from manager.cluster.placement import Placer
from manager.cluster.services import remove_service
from manager.rpc.service_requests import apply_create, apply_rollback, apply_update
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STACK_LABEL, STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.model import NodeAvailability, TaskState
from swarm.scheduler.model import TaskPlacement
from swarm.settings.shared_mounts import SHARED_MOUNTS_LABEL

SHARED = {SHARED_MOUNTS_LABEL: "/data"}


@pytest.fixture(autouse=True)
def _constraints_by_id(monkeypatch):
    for name in ("n1", "n2"):
        monkeypatch.setitem(CONSTRAINTS, f"node.id=={name}", lambda node, id_=name: node.id == id_)


def spec(world, name, source="/srv/data", node="n1", labels=None, **settings):
    """Return a spec that writes to a volume or path, in the stack that its name begins with."""
    kind = "MOUNT_TYPE_BIND" if source.startswith("/") else "MOUNT_TYPE_VOLUME"
    mount = {"type": kind, "source": source, "target": "/data"}
    container = specs_pb2.ContainerSpec(image="app", mounts=[mount]).SerializeToString()
    made = world.spec(name, constraints=[f"node.id=={node}"] if node else [], **settings)
    stack = {STACK_LABEL: name.partition("_")[0]} if "_" in name else {}
    made = replace(made, task=replace(made.task, container=container))
    return labelled(made, stack | (labels or {}))


def submit(world, wanted):
    """Send a spec as any client does, and return the refusal if there is one."""
    name = wanted.annotations.name

    def build(tx):
        if service := tx.services.get(name):
            apply_update(tx, service, wanted)
        else:
            apply_create(tx, wanted, name)

    return attempt(world, build)


def attempt(world, build):
    refusals = []

    def guarded(tx):
        try:
            with tx.part():
                build(tx)
        except PreconditionError as error:
            refusals.append(str(error))

    world.write(guarded)
    world.run(30)
    return "".join(refusals)


def stored(world, name):
    return world.store.view.services.require(name)


@pytest.mark.parametrize("source", ["/srv/data", "data", "data-{{.Task.Slot}}"])
@pytest.mark.parametrize("names", [("shop_db", "staging_db"), ("db", "other")])
def test_it_is_refused_until_its_label_shares_the_mount(world, source, names):
    first, second = names
    assert not submit(world, spec(world, first, source))
    refusal = submit(world, spec(world, second, source, node=""))
    assert f"{second} would be a second writer" in refusal
    assert f"service {first} writes on n1" in refusal
    assert f"{SHARED_MOUNTS_LABEL}=/data" in refusal
    assert submit(world, spec(world, second, source, labels={SHARED_MOUNTS_LABEL: "/other"}))
    assert not submit(world, spec(world, second, source, labels=SHARED))
    assert not submit(world, spec(world, first, source))  # an update of the unlabelled one
    assert load(world, first) == load(world, second) == {"n1": 1}
    assert submit(world, labelled(stored(world, second).spec, {SHARED_MOUNTS_LABEL: ""}))


@pytest.mark.parametrize(
    ("first", "second", "is_near"),
    [
        ("/srv/shop", "/srv/shop/db", True),
        ("/srv/shop/db-{{.Task.Slot}}", "/srv/shop/db-1/files", True),
        ("data-{{.Task.Slot}}", "data-1", True),
        ("/srv/shop", "/srv/shop2", False),
        ("data-{{.Task.Slot}}", "cache-1", False),
    ],
)
def test_the_store_finds_writers_above_and_below(world, first, second, is_near):
    specs = [spec(world, "a", first), spec(world, "b", second, node="n2")]
    for each in specs:
        assert not submit(world, each)
    for each in specs:
        found = {service.id for service in world.store.view.services.writing_near(each.task)}
        assert found == ({"a", "b"} if is_near else {each.annotations.name})


def test_the_store_finds_a_writer_by_its_previous_spec(world):
    """Its old tasks may still be writing."""
    old = spec(world, "a", "/srv/old")
    assert not submit(world, old)
    assert not submit(world, spec(world, "a", "/srv/new"))
    assert [service.id for service in world.store.view.services.writing_near(old.task)] == ["a"]


def test_what_is_no_second_writer(world):
    for wanted in (
        spec(world, "shop_db", replicas=2),
        spec(world, "shop_backup"),
        spec(world, "staging_db", node="n2"),
        spec(world, "a_db", "/srv/{{.Service.Name}}"),
        spec(world, "b_db", "/srv/{{.Service.Name}}"),
    ):
        assert not submit(world, wanted)
        assert running(world, wanted.annotations.name)


def test_no_update_scale_or_rollback_adds_one(world):
    submit(world, spec(world, "old_db"))
    submit(world, spec(world, "old_db", "/srv/other"))
    submit(world, spec(world, "idle_db", replicas=0))
    submit(world, spec(world, "far_db", node="n2"))
    assert not submit(world, spec(world, "shop_db"))
    assert submit(world, spec(world, "old_db"))
    assert attempt(world, lambda tx: apply_rollback(tx, tx.services.require("old_db")))
    assert submit(world, scaled(stored(world, "idle_db").spec, 1))
    assert submit(world, constrained(stored(world, "far_db").spec, ["node.id==n1"]))


def test_data_stays_held_while_its_service_is_stopped(world):
    submit(world, spec(world, "shop_db", condition="none"))
    end(world, *running(world, "shop_db"))
    world.run(30)
    assert not running(world, "shop_db")
    assert submit(world, spec(world, "staging_db"))
    submit(world, scaled(stored(world, "shop_db").spec, 0))
    assert not submit(world, spec(world, "staging_db"))


def test_a_finished_job_holds_nothing(world):
    world.create(spec(world, "restore", mode="job"))
    seconds_until(world, lambda: running(world, "restore"))
    assert submit(world, spec(world, "db"))
    assert tasks(world, TaskState.COMPLETE, "restore")
    assert not submit(world, spec(world, "db"))


def test_a_task_does_not_fail_over_to_the_other_writer(world):
    submit(world, spec(world, "staging_db", node="n2", labels={STICKY_LABEL: "false"}))
    submit(world, spec(world, "shop_db"))
    world.set_availability("n3", NodeAvailability.DRAIN)
    assert not submit(world, constrained(stored(world, "staging_db").spec, []))
    world.set_availability("n2", NodeAvailability.DRAIN)
    world.run(600)
    assert "n1" not in load(world, "staging_db")
    (reason,) = reasons(world, "staging_db")
    assert "second writer of /srv/data, to which service shop_db writes on n1" in reason
    assert not submit(world, labelled(stored(world, "staging_db").spec, {"note": "unrelated"}))
    world.write(lambda tx: remove_service(tx, "shop_db"))
    world.run(30)
    assert load(world, "staging_db") == {"n1": 1}


def test_a_waiting_task_starts_once_the_other_service_shares_its_mount(world):
    world.create(spec(world, "shop_db"))
    world.create(spec(world, "staging_db"))  # before either has a task
    world.run(30)
    (holder,) = [name for name in ("shop_db", "staging_db") if running(world, name)]
    submit(world, labelled(stored(world, holder).spec, SHARED))
    assert load(world, "shop_db") == load(world, "staging_db") == {"n1": 1}


def test_two_stopped_services_do_not_wait_for_each_other(world):
    submit(world, spec(world, "shop_db", condition="none"))
    submit(world, spec(world, "staging_db", labels=SHARED, condition="none"))
    for name in ("shop_db", "staging_db"):
        end(world, *running(world, name))
    world.run(2)
    for name in ("staging_db", "shop_db"):  # as in automatic rollbacks, which nothing refuses
        world.update(name, lambda _, name=name: spec(world, name))
    world.run(30)
    assert len(running(world, "shop_db") + running(world, "staging_db")) == 1


def test_an_external_scheduler_cannot_place_one(world):
    submit(world, spec(world, "staging_db", replicas=0))
    submit(world, spec(world, "shop_db"))
    placement = TaskPlacement(
        service_id="staging_db", node_id="n1", slot=1, desired_state=TaskState.RUNNING
    )
    results = []
    world.write(lambda tx: results.append(Placer(tx).result_of(placement, "task")))
    assert "would be a second writer" in results[0].message


def test_sharing_from_before_the_upgrade_continues(world):
    for name in ("shop_db", "blog_db"):
        submit(world, spec(world, name, replicas=0))
        as_stored_by_0_13 = replace(stored(world, name), writes_since={})
        world.write(lambda tx, service=as_stored_by_0_13: tx.update(service))
        assert not submit(world, spec(world, name))
    for replicas in (1, 0, 2):
        assert not submit(world, spec(world, "blog_db", "/srv/data/", replicas=replicas))
        assert len(running(world, "blog_db")) == replicas
    end(world, *running(world, "shop_db"))
    world.run(30)
    assert running(world, "shop_db")
    assert submit(world, spec(world, "staging_db"))
