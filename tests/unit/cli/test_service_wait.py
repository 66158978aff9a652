"""When ``--detach=false`` considers a service converged. The real scheduler drives it."""

from dataclasses import replace
from functools import partial

import pytest
from support.managers.scheduling import clients
from support.managers.scheduling.queries import deploy, running, status, tasks
from support.managers.scheduling.runs import RARELY
from support.managers.scheduling.services import labelled, scaled
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.services import roll_back_service
from swarm.contract import ENGINE_WARNING, FETCHING_PREFIX, SCHEDULE_LABEL
from swarm.errors import PreconditionError
from swarm.model import TaskState
from swarmctl.cli.services.rollouts import describe_progress, has_converged


@pytest.fixture
def world():
    with running_world() as made:
        yield made


@pytest.fixture
def read(world):
    return partial(clients.reported, world)


@pytest.fixture
def wait(world, read):
    def run(seconds=120, *, is_rollback=False):
        return clients.poll(world, lambda: has_converged(read(), is_rollback=is_rollback), seconds)

    return run


def report_message(world, task, state, message):
    changed = replace(task.status, state=state, message=message)
    world.call(lambda tx: tx.update(replace(tx.tasks.require(task.id), status=changed)))


@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_a_new_service_must_outlast_its_monitoring_period(world, read, wait, mode):
    world.create(world.spec("web", mode, 3))
    assert not wait(seconds=5)
    assert wait(seconds=2)
    assert describe_progress(read()) == "3 of 3 tasks running"


@pytest.mark.parametrize("mode", ["job", "global job"])
def test_a_job_must_complete(world, read, wait, mode):
    world.create(world.spec("web", mode, 3))
    assert wait()
    assert len(tasks(world, TaskState.COMPLETE)) == 3
    assert describe_progress(read()) == "3 of 3 tasks completed"


def test_a_global_service_without_a_node_does_not_converge(world, wait):
    for node in world.store.view.nodes:
        world.set_label(node.id, "no")
    world.create(world.spec("web", "global", constraints=["node.labels.ok==yes"]))
    assert not wait(seconds=10)


@pytest.mark.parametrize("replicas", [0, 1])
def test_surplus_tasks_must_stop(world, wait, replicas):
    deploy(world, world.spec("web", replicas=3, behaviour="slow"))
    assert wait()
    world.update("web", lambda spec: scaled(spec, replicas))
    assert wait()
    assert len(running(world)) == replicas


def test_an_update_must_complete(world, wait):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, update_delay=4))
    assert wait()
    assert status(world) == "completed"


@pytest.mark.parametrize(("action", "outcome"), [("pause", "paused"), ("rollback", "rolled back")])
def test_a_failed_update_is_an_error(world, wait, action, outcome):
    deploy(world, world.spec("web"))
    deploy(world, world.spec("web", behaviour="crashes", action=action))
    with pytest.raises(PreconditionError, match=f"service update {outcome}: "):
        wait()


def test_a_requested_rollback_is_a_success(world, wait):
    deploy(world, world.spec("web"))
    deploy(world, world.spec("web"))
    world.write(lambda tx: roll_back_service(tx, tx.services.resolve("web")))
    assert wait(is_rollback=True)
    assert status(world) == "rollback_completed"


def test_the_wait_lasts_while_tasks_are_retried_and_no_longer(world, wait):
    world.create(world.spec("web", behaviour="rejected", attempts=5))
    assert not wait(seconds=20)
    with pytest.raises(PreconditionError, match="its restart policy starts no other"):
        wait()


def test_a_scheduled_job_is_awaited_only_if_it_is_forced_to_run(world, read, wait):
    def job():
        spec = world.spec("web", "job", behaviour="crashes", condition="none")
        return labelled(spec, {SCHEDULE_LABEL: RARELY})

    world.create(job())
    assert wait(seconds=1)
    assert describe_progress(read()) == "the job runs on its schedule"
    world.update("web", lambda _: job())
    with pytest.raises(PreconditionError, match="the run failed: 0 of 1 tasks completed: "):
        wait()


def test_the_progress_names_what_holds_up_an_update(world, read):
    deploy(world, world.spec("web", "global"))
    world.impair("n2")
    deploy(world, world.spec("web", "global"))
    world.run(30)
    text = "2 of 3 new tasks running (waiting for node n2: its address is gone)"
    assert describe_progress(read()) == text


@pytest.mark.parametrize("is_rollback", [False, True])
def test_the_progress_of_an_update_counts_new_tasks(world, read, wait, is_rollback):
    deploy(world, world.spec("web", replicas=2, start_first=True))
    if is_rollback:
        deploy(world, world.spec("web", replicas=2, start_first=True))
    assert wait()
    world.agents.cut_off.update(node.id for node in world.store.view.nodes)
    if is_rollback:
        world.write(lambda tx: roll_back_service(tx, tx.services.resolve("web")))
        world.run(2)
    else:
        deploy(world, world.spec("web", replicas=2, start_first=True))
    assert len(running(world)) == 2
    assert describe_progress(read()).startswith("0 of 2 new tasks running")


def test_the_progress_shows_a_download_and_each_warning_once(world, read):
    world.agents.cut_off.update(node.id for node in world.store.view.nodes)
    deploy(world, world.spec("web", replicas=2))
    download = f"{FETCHING_PREFIX}1MB of 9MB"
    for task in tasks(world):
        report_message(world, task, TaskState.PREPARING, download)
    assert describe_progress(read()) == f"0 of 2 tasks running ({download})"
    for task in tasks(world):
        report_message(world, task, TaskState.RUNNING, f"started{ENGINE_WARNING}No limit.")
    world.run(10)
    assert describe_progress(read()) == "2 of 2 tasks running; the engine warns: No limit."
