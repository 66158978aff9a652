"""What tests of single rules ask a world."""

from __future__ import annotations

from collections import Counter

from swarm.model import TaskState


def deploy(world, spec):
    """Create a service, or replace its spec, and let its tasks start."""
    name = spec.annotations.name
    if name in world.store.view.services:
        world.update(name, lambda _: spec)
    else:
        world.create(spec)
    world.run(2)


def tasks(world, state=None, name="web"):
    """Return a service's tasks, the oldest first."""
    found = world.store.view.tasks.by_service(name)
    found = [task for task in found if state in {None, task.status.state}]
    return sorted(found, key=lambda task: (task.meta.created_at, task.slot))


def running(world, name="web"):
    return tasks(world, TaskState.RUNNING, name)


def load(world, name="web"):
    return Counter(task.node_id for task in running(world, name))


def reasons(world, name="web"):
    return [task.status.err for task in tasks(world, TaskState.PENDING, name)]


def status(world):
    """Return the state of the update of ``web`` as Docker names it."""
    update = world.store.view.services.require("web").update_status
    return update and update.state.name.lower()


def end(world, task, state=TaskState.FAILED):
    world.agents.end(world.agents.containers[task.id], state)


def seconds_until(world, condition):
    """Run until a condition holds, and return how long that took."""
    start = world.clock.now
    while not condition():
        assert world.clock.now - start < 600_000, "it never happens"
        world.run(0.05)
    return (world.clock.now - start) / 1000
