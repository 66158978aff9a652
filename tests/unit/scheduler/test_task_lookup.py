"""Which task a user means."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, end, running

from manager.cluster.task_lookup import running_task
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError


def test_names_of_a_replica(world):
    deploy(world, world.spec("web", replicas=2))
    view, (task,) = world.store.view, [each for each in running(world) if each.slot == 2]
    for name in ("web.2", f"web.2.{task.id}", f"web.{task.node_id}", task.id):
        assert running_task(view, name) == task
    with pytest.raises(InvalidArgumentError, match=r"name one: web\.1, web\.2$"):
        running_task(view, "web")
    with pytest.raises(PreconditionError, match=r"web\.3 has no running task"):
        running_task(view, "web.3")
    with pytest.raises(NotFoundError):
        running_task(view, "other.1")


def test_a_task_of_a_global_service_is_named_by_its_host(world):
    deploy(world, world.spec("web", "global"))
    task = running(world)[0]
    world.edit_node(
        task.node_id, lambda n: replace(n, description=replace(n.description, hostname="a.example"))
    )
    assert running_task(world.store.view, "web.a.example") == task


def test_a_slot_means_its_current_task(world):
    deploy(world, world.spec("web"))
    (old,) = running(world)
    end(world, old)
    world.run(30)
    assert [running_task(world.store.view, "web")] == running(world) != [old]
    with pytest.raises(PreconditionError, match="is not running"):
        running_task(world.store.view, old.id)
