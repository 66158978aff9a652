"""Courses in which a healthy engine hangs in one step of one container."""

import asyncio
import contextlib
from dataclasses import replace

from manager.cluster.services import remove_service, update_service
from support.control_plane import daemon_faults as faults
from support.control_plane import rules
from support.managers.scheduling.services import Revision, make_spec
from swarm.model import TaskState

VICTIM = "victim"
START_STEPS = ("create", "mount")
EXIT_STEPS = ("notice", "log", "unmount")
ENDS = ("update", "crash", "health", "removal")


def job_meets_busy_engine(world, step=None, restarts=None, mode=None):
    """A command that succeeds runs once, however long the engine needs to say so."""
    rng = world.rng
    step = step or rng.choice((*START_STEPS, *EXIT_STEPS))
    mode = mode or rng.choice(("job", "replicated"))
    if step == "notice":  # Other tasks do not wait long for an exit that the engine has missed.
        mode = "job"
    host = faults.busy_worker(world)
    host.engine.job_ms = rng.choice((300, 8000) if step == "notice" else (1, 300, 8000))
    with _blocking(world, host, step):
        _create(world, host, VICTIM, mode, Revision(condition="on_failure"), networks=())
        if mode == "replicated":
            _finish_when_started(world, host)
        _await_block(world, host, step, restarts)
        _require_reason(world, host)
        _require_others_go_on(world, host)
        world.run(rng.choice((0, 45, 45, 45, 320 if step == "mount" else 90)))
        assert len(world.rules.starts_of(VICTIM)) <= 1, rules.JOB_REPEATED
    world.require_within(
        rules.NODES, lambda: world.tasks(VICTIM, TaskState.COMPLETE), rules.ENDLESS_WAIT
    )
    assert len(world.rules.starts_of(VICTIM)) == 1, rules.JOB_REPEATED
    host.engine.job_ms = 300
    _remove(world)


def service_meets_busy_engine(world, step=None, restarts=None, end=None):
    """A task ends, and its replacement runs on the same node while the engine still hangs."""
    rng = world.rng
    step = step or rng.choice((*EXIT_STEPS, "copy", "remove"))
    end = end or rng.choice({"copy": ("update", "removal"), "remove": ("removal",)}.get(step, ENDS))
    host = faults.busy_worker(world)
    _create(world, host, VICTIM)
    world.require_within(10, lambda: world.tasks(VICTIM, TaskState.RUNNING))
    (old,) = world.rules.starts_of(VICTIM)
    with _blocking(world, host, step):
        if step == "copy":
            host.engine.thread.spawn(host.engine.copy_from(old))
        if end == "update":
            _update(world, host, Revision(number=1, volume="data"))
        elif end == "crash":
            old.end(3)
        elif end == "health":
            old.fail_health_check()
        else:
            _remove(world)
            _create(world, host, VICTIM)
        _await_block(world, host, step, restarts)
        _require_replacement(world, old.task)
        assert old.ended_at <= world.rules.starts_of(VICTIM)[1].started_at, rules.SERVES_TWICE
        _require_others_go_on(world, host)
        world.require_within(rules.ENDPOINTS, world.rules.endpoints_settled, rules.UNREACHABLE)
    if end == "crash":
        world.require_within(
            rules.EXIT, lambda: world.tasks(VICTIM, TaskState.FAILED), rules.HIDDEN_EXIT
        )


def update_meets_hanging_start(world, step=None, restarts=None, volume=None):
    """The update goes on, unless the old task could start late on the new one's volume."""
    step = step or world.rng.choice(START_STEPS)
    volume = volume or world.rng.choice(("data", "another"))
    host = faults.busy_worker(world)
    with _blocking(world, host, step):
        _create(world, host, VICTIM, networks=())
        old = _await_block(world, host, step, restarts)
        _require_reason(world, host)
        _update(world, host, Revision(number=1, volume=volume))
        if (step, volume) == ("mount", "data"):
            world.run(rules.BUSY_ENGINE)
            assert not world.rules.starts_of(VICTIM), rules.SERVES_TWICE
        else:
            world.rules.may_start_late.add(old.id)
            _require_replacement(world, old)
        _require_others_go_on(world, host)
    _require_replacement(world, old)


@contextlib.contextmanager
def _blocking(world, host, step):
    world.checker.counts[f"fault engine busy: {step}"] += 1
    release = host.engine.blocks[VICTIM, step] = asyncio.Event()
    yield
    world.journal.info("UNBLOCKED")
    host.engine.thread.run(release.set)


def _await_block(world, host, step, restarts):
    """Return the task that the block has hit. If the daemon ``restarts``, it does so meanwhile."""
    world.require_within(rules.NODES, lambda: host.engine.blocked, "nothing meets the block")
    if restarts is None:
        # A new daemon creates another container, and believes an engine that has missed an exit.
        restarts = step not in {"create", "notice"} and world.rng.random() < 0.4
    if restarts:
        world.run(world.rng.uniform(1, 45))
        faults.take_daemon_away(world, host)
        host.agent.start()
    return host.engine.blocked[0]


def _finish_when_started(world, host):
    if started := world.rules.starts_of(VICTIM):
        world.after(host.engine.job_ms / 1000, started[0].end, 0)
    else:
        world.after(0.5, _finish_when_started, world, host)


def _require_reason(world, host):
    task_id = host.engine.blocked[0].id

    def names_container():
        status = world.rules.tasks[task_id].status
        container_id = status.container and status.container.container_id[:12]
        return task_id in status.err or (container_id and container_id in status.err)

    world.require_within(rules.REASON, names_container, rules.SILENT_WAIT, step=1)


def _require_replacement(world, old):
    def is_replaced():
        return any(task.id != old.id for task in world.tasks(VICTIM, TaskState.RUNNING))

    world.require_within(rules.BUSY_ENGINE, is_replaced, rules.HELD_UP, step=1)


def _require_others_go_on(world, host):
    _create(world, host, "bystander")
    world.require_within(10, lambda: world.tasks("bystander", TaskState.RUNNING), rules.HELD_UP)


def _create(world, host, name, mode="replicated", revision=None, networks=(rules.NETWORK,)):
    world.create(
        world.hosts["n1"],
        name,
        mode,
        networks=networks,
        revision=revision or Revision(volume="data"),
        constraints=[f"node.id=={host.name}"],
    )


def _update(world, host, revision):
    def build(tx):
        service = tx.services.find(VICTIM)
        task = make_spec(VICTIM, revision=revision, constraints=[f"node.id=={host.name}"]).task
        task = replace(task, networks=service.spec.task.networks)
        update_service(tx, service, replace(service.spec, task=task))

    world.transact(build)


def _remove(world):
    world.transact(lambda tx: remove_service(tx, tx.services.find(VICTIM).id))
    world.acknowledged.remove(VICTIM)


COURSES = {job_meets_busy_engine: 4, service_meets_busy_engine: 5, update_meets_hanging_start: 2}
"""These courses need only one manager. The numbers are their weights."""
