"""A deployment succeeds only if the new version keeps running. The real scheduler drives it."""

from dataclasses import replace

import pytest
from support.managers.scheduling import clients
from support.managers.scheduling.queries import deploy, end, running, seconds_until, status, tasks
from support.managers.scheduling.runs import RARELY
from support.managers.scheduling.services import labelled
from support.managers.scheduling.simulated_swarm import running_world

from swarm.contract import SCHEDULE_LABEL
from swarm.errors import PreconditionError
from swarm.model import TaskState, TaskStatus
from swarm.reports.rollout import TaskReport
from swarm.settings.compose import MAY_FINISH
from swarmctl.cli.deploy.failure import describe_status
from swarmctl.cli.deploy.watch import CRASH_DELAYS, MAX_FAILURES, Watch


class Deployment:
    """Submits ``web`` and watches it, as ``swarm deploy`` does."""

    def __init__(self, world):
        self.world = world
        self.watch = None
        self.resumes = False

    def submit(self, spec=None, **settings):
        spec = spec or self.world.spec("web", **settings)
        if "web" in self.world.store.view.services:
            self.world.update("web", lambda _: spec)
        else:
            self.world.create(spec)
        self.world.run(0.001)
        self.keep()

    def keep(self):
        self.watch = Watch(clients.service_json(self.world), resumes=self.resumes)

    def step(self):
        self.watch.observe(clients.reported(self.world), clients.service_json(self.world)["Spec"])
        if self.watch.has_recovered:
            self.world.update("web", lambda spec: spec)
        return self.watch.is_done

    def finish(self, seconds=120):
        return clients.poll(self.world, self.step, seconds)


@pytest.fixture
def deployment():
    with running_world() as world:
        yield Deployment(world)


@pytest.mark.parametrize("mode", ["replicated", "global", "job", "global job"])
def test_a_failed_pull_is_retried(deployment, mode):
    deployment.submit(mode=mode, behaviour="rejected", delay=20, attempts=3)
    assert not deployment.finish(seconds=15)
    assert not deployment.watch.is_ready
    deployment.world.agents.is_calm = True
    assert deployment.finish()


def test_a_failed_pull_of_an_update_that_continues_is_retried(deployment):
    deploy(deployment.world, deployment.world.spec("web"))
    deployment.submit(behaviour="rejected", delay=20, action="continue")
    assert not deployment.finish(seconds=15), "the update is completed, but the old task runs"
    deployment.world.agents.is_calm = True
    assert deployment.finish()


@pytest.mark.parametrize(
    ("settings", "reason", "attempts"),
    [
        ({"behaviour": "rejected"}, f"has failed to start {MAX_FAILURES} times", MAX_FAILURES),
        ({"behaviour": "crashes"}, f"has stopped {CRASH_DELAYS + 1} times", CRASH_DELAYS + 1),
        ({"behaviour": "exits"}, f"has stopped {MAX_FAILURES} times", MAX_FAILURES),
        ({"behaviour": "rejected", "attempts": 1}, "could not start, and its restart policy", 2),
        ({"behaviour": "crashes", "condition": "none"}, "has stopped, and its restart policy", 1),
        ({"behaviour": "exits", "condition": "none", "host_port": 80}, "has stopped, and its", 1),
        ({"behaviour": "rejected", "mode": "job", "attempts": 2}, "the job failed", 3),
        ({"behaviour": "crashes", "mode": "job", "attempts": 4}, "the job failed", 5),
        ({"behaviour": "crashes", "mode": "global job", "condition": "none"}, "the job failed", 3),
    ],
)
def test_a_deployment_that_cannot_succeed_ends(deployment, settings, reason, attempts):
    deployment.submit(**settings)
    with pytest.raises(PreconditionError, match=reason):
        deployment.finish()
    ended = [task.id for task in tasks(deployment.world) if task.status.state > TaskState.RUNNING]
    pruned = deployment.world.checker.counts["tasks created"] - len(tasks(deployment.world))
    assert len(ended) + pruned == attempts
    assert deployment.watch.suspect.id in ended


@pytest.mark.parametrize(("mode", "action"), [("replicated", "pause"), ("global", "continue")])
def test_a_one_off_service_may_finish(deployment, mode, action):
    for _ in ("created", "updated"):
        deployment.submit(mode=mode, behaviour="exits", condition="on_failure", action=action)
        assert deployment.finish()
        assert deployment.watch.text == "finished"
        assert clients.reported(deployment.world).has_given_up, "the next deployment repeats it"


@pytest.mark.parametrize("action", ["pause", "rollback"])
@pytest.mark.parametrize(("mode", "slots"), [("replicated", 2), ("global", 3)])
def test_each_deployment_runs_a_one_off_service_once(deployment, mode, slots, action):
    world = deployment.world
    settings = {"mode": mode, "replicas": 2, "condition": "on_failure", "action": action}
    for runs in (1, 2, 3):
        spec = world.spec("web", behaviour="exits", **settings)
        deployment.submit(labelled(spec, {MAY_FINISH: "true"}))
        assert deployment.finish()
        assert deployment.watch.text == "finished"
        assert len(tasks(world)) == len(tasks(world, TaskState.COMPLETE)) == runs * slots
        assert runs == 1 or status(world) == "completed"


@pytest.mark.parametrize(
    "settings",
    [
        {"behaviour": "crashes", "condition": "none"},
        {"behaviour": "exits", "condition": "any"},
        {"behaviour": "exits", "condition": "none", "host_port": 80},
    ],
)
def test_a_service_that_may_finish_can_still_fail(deployment, settings):
    world = deployment.world
    deploy(world, world.spec("web"))
    deployment.submit(labelled(world.spec("web", **settings), {MAY_FINISH: "true"}))
    with pytest.raises(PreconditionError, match="update paused"):
        deployment.finish()


def test_a_one_off_service_whose_exit_pauses_the_other_replicas_fails(deployment):
    deploy(deployment.world, deployment.world.spec("web", replicas=2))
    deployment.submit(replicas=2, behaviour="exits", condition="on_failure", update_delay=20)
    with pytest.raises(PreconditionError, match="update paused"):
        deployment.finish()


@pytest.mark.parametrize("behaviour", ["crashes", "exits"])
@pytest.mark.parametrize(
    "settings", [{}, {"replicas": 3}, {"mode": "global"}, {"replicas": 2, "start_first": True}]
)
@pytest.mark.parametrize("recovers", [True, False])
def test_an_update_goes_on_only_if_its_replicas_recover(deployment, behaviour, settings, recovers):
    world = deployment.world
    deploy(world, world.spec("web", **settings))
    old = {task.id for task in running(world)}
    deployment.resumes = True
    deployment.submit(behaviour=behaviour, delay=2, update_delay=4, **settings)
    seconds_until(world, lambda: status(world) == "paused")
    world.agents.is_calm = recovers
    if recovers:
        assert deployment.finish()
        assert len({task.id for task in running(world)} - old) == len(old)
    else:
        with pytest.raises(PreconditionError, match=f"{MAX_FAILURES} times"):
            deployment.finish()
        assert status(world) == "paused"
        assert len({task.id for task in running(world)} & old) >= len(old) - 1


def test_a_crash_restarts_the_monitoring_period(deployment):
    world = deployment.world
    deployment.submit(delay=2, monitor=10)
    assert not deployment.finish(seconds=8)
    assert deployment.watch.is_ready
    end(world, running(world)[0])
    assert not deployment.finish(seconds=11)
    assert deployment.finish(seconds=3)


def test_an_unchanged_service_is_done_at_once_despite_earlier_failures(deployment):
    world = deployment.world
    deploy(world, world.spec("web", behaviour="crashes", delay=1))
    seconds_until(world, lambda: len(tasks(world, TaskState.FAILED)) == MAX_FAILURES)
    world.agents.is_calm = True
    world.run(30)
    deployment.keep()
    assert deployment.step()


@pytest.mark.parametrize(
    ("action", "reason"), [("rollback", "was rolled back"), ("pause", "update paused")]
)
def test_a_failed_update_names_its_task_although_the_old_version_runs(deployment, action, reason):
    world = deployment.world
    deploy(world, world.spec("web", replicas=2))
    deployment.resumes = True
    deployment.submit(replicas=2, behaviour="rejected", action=action)
    with pytest.raises(PreconditionError, match=reason):
        deployment.finish()
    assert len(running(world)) == 2
    assert deployment.watch.suspect.id == tasks(world, TaskState.REJECTED)[0].id


def test_a_change_by_somebody_else_is_a_failure(deployment):
    deployment.submit()
    deployment.world.update("web", lambda spec: labelled(spec, {"version": "2"}))
    with pytest.raises(PreconditionError, match="something else changed"):
        deployment.finish()


def test_a_scheduled_job_is_not_awaited(deployment):
    job = deployment.world.spec("web", mode="job")
    deployment.submit(labelled(job, {SCHEDULE_LABEL: RARELY}))
    assert deployment.step()
    assert deployment.watch.text == "scheduled"


@pytest.mark.parametrize("state", [TaskState.STARTING, TaskState.FAILED])
def test_the_output_of_a_health_check_is_shown(state):
    task = TaskReport(id="t", status=TaskStatus(state=state, err="unhealthy: 503\ndb is missing"))
    lines = describe_status(task, "m1")
    assert lines[0].startswith(f"Task t on m1 ({state.name.lower()}): ")
    assert lines[-2].endswith("unhealthy: 503")
    assert lines[-1] == "  db is missing"
    assert len(describe_status(replace(task, status=TaskStatus(state=state)), "")) == 1
