"""The leader's clock is set back."""

import pytest
from support.managers.scheduling.queries import deploy, end, running, seconds_until, status
from support.managers.scheduling.services import labelled

from swarm.contract import SCHEDULE_LABEL
from swarm.util.durations import SECOND

HOUR = 3600 * SECOND


@pytest.fixture(params=["same leader", "new leader"])
def set_back(request, world):
    world.checker.check = lambda _: None  # its model of delays needs a steady clock

    def step(hours):
        world.offset -= hours * HOUR
        if request.param == "new leader":
            world.restart_duties()

    return step


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_failed_task_is_replaced(world, set_back, is_waiting):
    deploy(world, world.spec("web", replicas=1, delay=5))
    end(world, running(world)[0])
    world.run(1 if is_waiting else 30)
    set_back(2)
    if not is_waiting:
        end(world, running(world)[0])
    world.run(1)
    assert not running(world)
    world.run(70 if is_waiting else 15)
    assert running(world)


def test_an_update_continues(world, set_back):
    deploy(world, world.spec("web", replicas=3, update_delay=5))
    old = {task.id for task in running(world)}
    deploy(world, world.spec("web", replicas=3, update_delay=5))
    seconds_until(world, lambda: {task.id for task in running(world)} - old)
    world.run(0.1)
    assert status(world) == "updating"
    set_back(2)
    world.run(120)
    assert status(world) == "completed"


@pytest.mark.parametrize(
    ("schedule", "hours", "earlier_by"),
    [("0 * * * *", 2, 2), ("0 22 * * *", 2, 0), ("0 22 * * *", 240, 240)],  # it is 22:13
)
def test_a_job_follows_but_repeats_no_daily_run(world, set_back, schedule, hours, earlier_by):
    def due():
        return world.store.view.services.require("web").job_status.next_execution

    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: schedule}))
    before = due()
    set_back(hours)
    world.run(61)
    assert before - due() == earlier_by * HOUR
