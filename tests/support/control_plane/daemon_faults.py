"""Courses in which daemons stop and start, tasks exit, and kernels and engines misbehave."""

from functools import partial

from support.control_plane import rules
from swarm.model import NodeAvailability, NodeState, TaskState


def troubled_daemons(world):
    """Several workers have a series of faults each. The manager and the links are healthy."""
    rng = world.rng
    workers = _excused_workers(world)
    seconds = rng.choice((8, 15, 25, 60))
    for host in rng.sample(workers, rng.randint(1, len(workers))):
        _restart_at_random(world, host.agent, seconds)
        for _ in range(rng.randint(0, 2)):
            world.after(
                rng.uniform(0, seconds), _trouble, world, host, world.clock.now + 1000 * seconds
            )
        for _ in range(rng.randint(0, 2)):
            world.after(rng.uniform(0, seconds), _exit_task, world, host)
        host.engine.slowest_startup_ms = rng.choice((0, 0, 500, 4000))
        host.engine.shutdown_ms = rng.choice((10, 300, 300, 3000))
    world.run(seconds)
    _end_faults(world, workers)


def task_ends_while_daemon_is_away(world):
    """The daemon returns to a task that has ended, and is slow to clean up after it."""
    host = busy_worker(world)
    world.rng.choice((host.agent.kill, host.agent.shut_down))()
    world.run(1)
    _exit_task(world, host)
    world.run(world.rng.choice((50 * world.rng.random(), 50)))
    host.kernel.calls.longest_ms = world.rng.choice((3, 50, 50))
    _end_faults(world, [host], keep_slow=True)
    world.run(5)
    host.kernel.calls.heal()


def task_ends_while_another_daemon_is_away(world):
    """That daemon returns with the task among its saved entries."""
    host, other = world.rng.sample(_excused_workers(world), 2)
    world.rng.choice((host.agent.kill, host.agent.shut_down))()
    world.run(1)
    task = _exit_task(world, other)
    world.run(world.rng.uniform(2, 20))
    _end_faults(world, [host])
    is_avoided = partial(world.rules.is_avoided, task, host)
    world.require_within(rules.CATCHING_UP, is_avoided, rules.UNREACHABLE)


def task_is_replaced_while_daemon_is_away(world):
    host = busy_worker(world)
    task = next(task for task in host.agent.serving() if task.slot)
    world.rng.choice((host.agent.kill, host.agent.shut_down))()

    def is_replaced():
        others = (agent for agent in world.agents if agent.host is not host)
        return any(other.slot == task.slot for agent in others for other in agent.serving())

    world.require_within(rules.LEASE + rules.NODES, is_replaced, rules.ENDLESS_WAIT, step=1)
    world.run(world.rng.uniform(1, 8))
    _end_faults(world, [host])


def all_workers_lose_their_daemons(world):
    """No node can take a task over until the manager's node does, or a daemon returns."""
    workers = _excused_workers(world)
    world.set_availability("n1", NodeAvailability.PAUSE)
    for host in workers:
        host.engine.shutdown_ms = world.rng.choice((300, 60_000))
        world.rng.choice((_stop, _kill))(world, host.agent)
        world.run(world.rng.uniform(0, 3))
    world.run(rules.LEASE)
    assert len([task for each in world.agents for task in each.serving() if task.slot]) == len(
        world.hosts
    ), rules.STOPPED_IN_VAIN
    if world.rng.random() < 0.5:
        workers[0].agent.start()
        world.run(world.rng.uniform(0, 45))
    world.set_availability("n1", NodeAvailability.ACTIVE)
    world.run(world.rng.uniform(0, 15))
    _end_faults(world, workers)


def task_exits_while_kernel_hangs(world):
    """The exit must be reported, the task replaced, and SIGTERM must end the daemon."""
    host = busy_worker(world)
    _hang(world, host, "kernel", 600)
    require_replacements(world, host, rules.EXIT)
    if world.rng.random() < 0.5:
        _stop(world, host.agent)
        world.require_within(rules.STOP, lambda: not host.agent.up, rules.ENDLESS_STOP, step=0.5)
    _end_faults(world, [host])


def task_exits_while_networks_cannot_start(world):
    host = busy_worker(world)
    restart_on_broken_kernel(world, host)
    require_replacements(world, host, rules.EXIT_AT_START)
    assert world.view.nodes.require(host.name).status.state is NodeState.DISCONNECTED
    repair_kernel(world, host)


def node_is_drained_while_networks_cannot_start(world):
    host = busy_worker(world)
    restart_on_broken_kernel(world, host)
    serving = host.agent.serving()
    world.run(world.rng.uniform(0, 60))
    assert host.agent.serving() == serving, rules.HEALTHY_STOPPED
    require_drain(world, host)
    repair_kernel(world, host)


def require_drain(world, host, seconds=rules.REPLACEMENT):
    """Drain a node until its tasks have moved."""
    modes = (service.spec.replicated for service in world.view.services)
    replicas = sum(mode.replicas for mode in modes if mode)
    world.rules.drained.add(host.name)
    world.set_availability(host.name, NodeAvailability.DRAIN)

    def have_moved():
        slotted = [task for agent in world.agents for task in agent.serving() if task.slot]
        return not host.agent.serving() and len(slotted) == replicas

    world.require_within(seconds, have_moved, rules.ENDLESS_WAIT, step=0.5)
    world.set_availability(host.name, NodeAvailability.ACTIVE)


def take_daemon_away(world, host):
    world.rng.choice((_stop, _kill))(world, host.agent)
    world.require_within(rules.STOP, lambda: not host.agent.up, rules.ENDLESS_STOP)
    world.run(1)


def restart_on_broken_kernel(world, host):
    """Start a new daemon. The kernel hangs in one of its first calls, or refuses them all."""
    _kill(world, host.agent)
    world.run(1)
    if world.rng.random() < 0.5:
        world.after(
            world.rng.choice((0, 0.02)) * world.rng.random(), _hang, world, host, "kernel", 600
        )
    else:
        host.kernel.calls.failure_rate = 1
    host.agent.start()


def repair_kernel(world, host):
    _end_faults(world, [host])
    world.require_within(rules.RETRY, world.rules.all_ready, rules.ENDLESS_WAIT, step=0.5)


def require_replacements(world, host, seconds, *, has_lease=False):
    """Create tasks and let one exit on a host. It has ``seconds`` to report that exit."""
    world.create(world.hosts["n1"], "during", replicas=len(world.hosts), networks=[rules.NETWORK])
    world.run(world.rng.uniform(0, 20))
    task = _exit_task(world, host)

    def is_reported():
        stored = task and world.view.tasks.get(task.id)
        return stored is None or stored.status.state > TaskState.RUNNING

    def all_replicas_run():
        running = (world.tasks(name, TaskState.RUNNING) for name in ("web", "during"))
        return all(len(tasks) == len(world.hosts) for tasks in running)

    def is_lease_over():
        is_down = world.view.nodes.require(host.name).status.state is NodeState.DOWN
        return is_down or host.agent.has_session

    since_exit = world.stopwatch()
    world.require_within(seconds, is_reported, rules.HIDDEN_EXIT, step=0.5)
    if has_lease:  # Its keeper reports the exit, but new tasks wait for the daemon.
        world.require_within(seconds - since_exit(), is_lease_over, rules.ENDLESS_WAIT, step=0.5)
    world.require_within(rules.REPLACEMENT, all_replicas_run, rules.STUCK_START, step=0.5)


COURSES = {
    troubled_daemons: 25,
    task_exits_while_networks_cannot_start: 2,
    node_is_drained_while_networks_cannot_start: 1,
    task_ends_while_daemon_is_away: 3,
    task_ends_while_another_daemon_is_away: 0,  # troubled_daemons includes it, with a wider bound
    task_is_replaced_while_daemon_is_away: 3,
    task_exits_while_kernel_hangs: 2,
    all_workers_lose_their_daemons: 2,
}
"""These courses need only one manager. The numbers are their weights."""


def _excused_workers(world):
    if world.rng.random() < 0.5:  # This keeps the network on every node, as published ports do.
        world.create(world.hosts["n1"], "pinned", "global", networks=[rules.NETWORK])
        world.require_within(5, lambda: world.tasks("pinned") and world.rules.tasks_settled())
    world.require_within(rules.ENDPOINTS, world.rules.endpoints_settled, rules.UNREACHABLE)
    workers = [host for host in world.hosts.values() if not host.manager]
    world.rules.excused.update(host.name for host in workers)
    world.rules.reachable.update(world.hosts)
    world.rules.forbid_returns()
    return workers


def busy_worker(world):
    return world.rng.choice(_excused_workers(world))


def _restart_at_random(world, agent, seconds):
    """Schedule stops, kills and starts. A short run ends while the daemon is still starting."""
    rng = world.rng
    moment = rng.uniform(0, 3)
    for _ in range(rng.choice((0, 1, 1, 2, 3))):
        if moment < seconds:
            world.after(moment, rng.choice((_stop, _kill)), world, agent)
        moment += rng.choice((0.5, 4, 12, 55)) * rng.random()
        if moment < seconds:
            world.after(moment, lambda: agent.up or agent.start())
        moment += rng.choice((0.01, 0.05, 0.5, 5)) * rng.random()


def _stop(world, agent):
    if agent.up:
        world.checker.counts["fault stopped daemon"] += 1
        agent.shut_down()


def _kill(world, agent):
    if agent.up:
        world.checker.counts["fault killed daemon"] += 1
        agent.kill()


def _exit_task(world, host):
    """Let one of a host's containers crash, and return its task."""
    alive = [container for container in host.engine.containers.values() if container.is_alive]
    if not alive:
        return None
    world.checker.counts["fault task exits"] += 1
    container = world.rng.choice(alive)
    container.end(1)
    return container.task


def _trouble(world, host, end):
    """Let the kernel or the engine be slow, hang or fail, but not beyond the time ``end``."""
    rng = world.rng
    part, kind = rng.choice(("kernel", "engine")), rng.choice(("is slow", "hangs", "fails"))
    seconds = min(rng.choice((2, 10, 40)) * rng.random(), (end - world.clock.now) / 1000)
    if kind == "hangs":
        _hang(world, host, part, seconds)
        return
    world.journal.info("TROUBLE", host=host, part=part, kind=kind, seconds=seconds)
    world.checker.counts[f"fault {part} {kind}"] += 1
    calls = getattr(host, part).calls
    if kind == "is slow":
        calls.longest_ms = rng.choice((30, 300, 3000))
    else:
        calls.failure_rate = rng.choice((0.1, 0.5, 1))
    world.after(seconds, calls.heal)


def _hang(world, host, part, seconds):
    world.journal.info("TROUBLE", host=host, part=part, kind="hangs", seconds=seconds)
    world.checker.counts[f"fault {part} hangs"] += 1
    calls = getattr(host, part).calls
    calls.hang()
    world.after(seconds, calls.heal)


def _end_faults(world, hosts, *, keep_slow=False):
    for host in hosts:
        host.engine.calls.heal()
        if not keep_slow:
            host.kernel.calls.heal()
    for host in hosts:
        agent = host.agent
        has_stopped = partial(lambda agent: not (agent.up and agent.is_stopping), agent)
        world.require_within(rules.STOP, has_stopped, rules.ENDLESS_STOP)
        if not agent.up:
            agent.start()
