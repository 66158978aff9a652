"""Courses in which a healthy engine hangs in one step of one container, or restarts it."""

import asyncio
import contextlib
from dataclasses import replace

from manager.cluster.services import remove_service, update_service
from support.control_plane import daemon_faults as faults
from support.control_plane import rules
from support.managers.scheduling.services import Revision, make_spec
from swarm.model import TaskState, UpdateState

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
        new = world.rules.starts_of(VICTIM)[1]
        assert old.run.ended_at <= new.run.started_at, rules.SERVES_TWICE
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


def container_is_restarted(world, slow=None, joins_before_mount=None, daemon_starts=None):
    """A user runs ``docker restart``. Afterwards, the task or its replacement must be a backend.

    ``slow`` has the seconds that steps take. If the ``daemon_starts``, it does so just before.
    """
    rng = world.rng
    if slow is None:
        steps = rng.choice(((), ("mount",), ("mount",), ("unmount",), ("unmount", "mount")))
        slow = {step: rng.uniform(1, rng.choice((10, 35, 60))) for step in steps}
    if daemon_starts is None:
        daemon_starts = rng.random() < 0.4
    host = faults.busy_worker(world)
    engine = host.engine
    if joins_before_mount is not None:
        engine.joins_before_mount = joins_before_mount
    container = _start_victim(world, host)
    world.run(rng.uniform(0, 15))
    if daemon_starts:
        faults.take_daemon_away(world, host)
        host.agent.start()
        world.run(rng.choice((0.02, 0.2, 3)) * rng.random())
    world.checker.counts["fault restarted container"] += 1
    is_quick = sum(slow.values()) < rules.QUICK_RESTART
    if not is_quick:
        world.rules.restarted.add(container.task.id)
    engine.delays = {(VICTIM, step): seconds for step, seconds in slow.items()}
    engine.first_check_ms = rng.choice((0, 0, 2000))
    restart = engine.thread.spawn(engine.restart(container))
    world.require_within(sum(slow.values()) + rules.WITHOUT_DRIVER, restart.done, rules.HELD_UP)
    engine.delays.clear()
    _require_backends(world, rules.REPLACEMENT)
    engine.first_check_ms = 0
    assert container.is_alive or not is_quick, f"{rules.RESTART_ENDS_TASK}: {restart.result()}"
    world.checker.counts["tasks that outlived a restart"] += container.is_alive


def release_crashes_on_busy_engine(world, step=None, seconds=None, monitor=None):
    """A step of the exit takes ``seconds``, perhaps longer than the update is monitored."""
    rng = world.rng
    step = step or rng.choice(EXIT_STEPS)
    monitor = monitor or rng.choice((45, 70, 120))
    seconds = seconds or rng.choice((rng.uniform(1, 60), monitor + rng.uniform(0, 30)))
    action = rng.choice(("pause", "rollback"))
    host = faults.busy_worker(world)
    _start_victim(world, host)
    _update(world, host, Revision(number=1, volume="data", monitor=monitor, action=action))
    world.require_within(rules.NODES, lambda: world.rules.starts_of(VICTIM)[1:], rules.HELD_UP)
    world.run(rng.uniform(0.1, monitor - rules.UNREPORTED_EXIT - 0.2))
    world.checker.counts[f"fault engine busy: {step}"] += 1
    host.engine.delays[VICTIM, step] = seconds
    world.rules.starts_of(VICTIM)[1].end(1)

    def has_failed():
        return world.view.services.find(VICTIM).update_status.state is not UpdateState.UPDATING

    world.require_within(seconds + rules.EXIT, has_failed, rules.UNNOTICED_CRASH, step=1)
    _require_backends(world, seconds + rules.BUSY_ENGINE)


def exit_code_is_needed(world, step=None, reason=None):
    """A crash uses up an attempt, or shows that a task cannot start. So the task has to wait."""
    step = step or world.rng.choice(("log", "unmount"))
    reason = reason or world.rng.choice(("attempts", "never running"))
    host = faults.busy_worker(world)
    if reason == "attempts":
        container = _start_victim(world, host, Revision(attempts=1))
    else:
        host.engine.first_check_ms = 600_000
        _create(world, host, VICTIM)
        world.require_within(10, lambda: world.rules.starts_of(VICTIM))
        host.engine.first_check_ms = 0
        (container,) = world.rules.starts_of(VICTIM)
        world.run(world.rng.uniform(0.5, 5))
    with _blocking(world, host, step):
        container.end(3)
        _await_block(world, host, step, restarts=False)
        world.run(rules.BUSY_ENGINE)
        state = world.rules.tasks[container.task.id].status.state
        assert state <= TaskState.RUNNING, rules.OUTCOME_LOST
        _require_reason(world, host)
        assert world.rules.is_avoided(container.task, world.hosts["n1"]), rules.UNREACHABLE
    _require_replacement(world, container.task)
    assert world.rules.tasks[container.task.id].status.state is TaskState.FAILED, rules.HIDDEN_EXIT
    if reason == "attempts":
        world.rules.starts_of(VICTIM)[1].end(3)
        world.run(rules.EXIT)
        assert len(world.rules.starts_of(VICTIM)) == 2, rules.OUTCOME_LOST
        _remove(world)


def _start_victim(world, host, revision=None):
    """Create a service, and return its container once that is a backend."""
    _create(world, host, VICTIM, revision=revision)
    world.require_within(10, lambda: world.tasks(VICTIM, TaskState.RUNNING))
    world.require_within(rules.ENDPOINTS, world.rules.endpoints_settled, rules.UNREACHABLE)
    return world.rules.starts_of(VICTIM)[0]


def _require_backends(world, seconds):
    """Require that every replica runs after some time, and then becomes and stays a backend."""

    def all_are_healthy():
        is_healthy = all(agent.healthy() == agent.serving() for agent in world.agents)
        return is_healthy and world.rules.tasks_settled()

    def describe():
        return f"{rules.UNREACHABLE}: {world.rules.wrong_endpoints()}"

    def serves():
        return all_are_healthy() and world.rules.endpoints_settled()

    world.require_within(seconds, all_are_healthy, rules.ENDLESS_WAIT, step=0.5)
    world.require_within(rules.BACKEND, serves, describe, step=0.5)
    world.run(rules.QUIET)
    assert serves(), describe()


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
        # A new daemon creates another container.
        restarts = step != "create" and world.rng.random() < 0.4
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
    _create(world, host, "bystander", revision=Revision(volume="own"))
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
        spec = make_spec(VICTIM, revision=revision, constraints=[f"node.id=={host.name}"])
        task = replace(spec.task, networks=service.spec.task.networks)
        update_service(tx, service, replace(service.spec, task=task, update=spec.update))

    world.transact(build)


def _remove(world):
    world.transact(lambda tx: remove_service(tx, tx.services.find(VICTIM).id))
    world.acknowledged.remove(VICTIM)


COURSES = {
    job_meets_busy_engine: 4,
    service_meets_busy_engine: 5,
    update_meets_hanging_start: 2,
    container_is_restarted: 10,
    release_crashes_on_busy_engine: 3,
    exit_code_is_needed: 1,
}
"""These courses need only one manager. The numbers are their weights."""
