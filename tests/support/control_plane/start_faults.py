"""Courses in which a daemon's start hangs, or has to be repeated."""

import itertools
from dataclasses import replace
from unittest.mock import patch

from agent.dataplane.drivers import hardened_port
from agent.linux import privileges
from support.control_plane import daemon_faults as faults
from support.control_plane import rules
from swarm.model import NodeAvailability, TaskState


def can_rewrite_headers():
    return True


def find_firewall_rule(*_):
    return ""


@patch.object(privileges, "can_rewrite_headers", can_rewrite_headers)
@patch.object(hardened_port, "find_rule", find_firewall_rule)
def start_hangs(world):
    """One step hangs outside the data plane. An exit and a drain must still take effect.

    The steps are the blocking calls of a normal start. Consecutive seeds try consecutive ones.
    """
    host = faults.busy_worker(world)
    agent, options = host.agent, host.agent.options
    agent.options = replace(options, esp_in_udp=True)  # This reads the firewall.
    steps = _steps_of_start(world, host)
    step = steps[world.seed % len(steps)]
    world.journal.info("TROUBLE", host=host, hangs=step, steps=len(steps))
    world.checker.counts[f"fault start hangs in {step}"] += 1
    faults.take_daemon_away(world, host)
    host.blocking.hang(step)
    agent.start()
    world.run(2)
    delay = rules.WITHOUT_DRIVER if step == "import_module" else 0
    seconds = rules.EXIT_AT_START if agent.has_session else rules.LEASE
    faults.require_replacements(world, host, seconds + delay, has_lease=not agent.has_session)
    if world.rng.random() < 0.5:
        faults.require_drain(world, host, rules.REPLACEMENT + delay)
    host.blocking.heal()
    world.require_within(rules.RETRY, lambda: agent.is_gossiping, rules.ENDLESS_WAIT)
    agent.options = options


def _steps_of_start(world, host):
    """Restart a daemon, and return the blocking functions that it calls before it gossips."""
    faults.take_daemon_away(world, host)
    host.blocking.called.clear()
    host.agent.start()
    world.require_within(5, lambda: host.agent.is_gossiping, step=0.001)
    steps = sorted(host.blocking.called)
    world.run(2)
    return steps


def engine_hangs_while_networks_cannot_start(world):
    host = faults.busy_worker(world)
    faults.restart_on_broken_kernel(world, host)
    world.run(world.rng.choice((0, 25)) * world.rng.random())
    host.engine.calls.hang()
    world.run(rules.EXIT)
    faults.require_drain(world, host)
    faults.repair_kernel(world, host)


def running_networks_fail(world):
    """No task may stop for that, and exits must be reported whether they start again or not."""
    host = faults.busy_worker(world)
    serving = host.agent.serving()
    host.kernel.end_dataplane()
    host.kernel.calls.failure_rate = world.rng.choice((0, 1))
    world.run(world.rng.uniform(2, 30))
    assert host.agent.serving() == serving, rules.HEALTHY_STOPPED
    faults.require_replacements(world, host, rules.EXIT)
    faults.repair_kernel(world, host)


_MOMENTS = {
    "assigned": lambda _: True,
    "created": bool,
    "started": lambda containers: any(container.is_alive for container in containers),
}
_OBSTACLES = (
    ("restart", "kernel refuses"),
    ("restart", "kernel hangs"),
    ("data plane ends", "kernel refuses"),
    ("restart", "engine hangs"),
    ("restart", "kernel refuses", "engine hangs"),
    ("kernel hangs", "engine hangs"),
    ("kernel hangs",),
    ("engine hangs",),
    ("restart",),
    ("data plane ends",),
)
INTERRUPTIONS = list(itertools.product((False, True), _OBSTACLES, reversed(_MOMENTS)))
"""Whether the node is drained, what goes wrong, and how far the task's start has come."""


def start_of_task_is_interrupted(world):
    """A service's only task must serve or move. Consecutive seeds try consecutive interruptions."""
    is_drained, obstacles, moment = INTERRUPTIONS[world.seed % len(INTERRUPTIONS)]
    host = faults.busy_worker(world)
    world.journal.info("TROUBLE", host=host, moment=moment, what=obstacles, drained=is_drained)
    _assign_slow_task(world, host, "slow", _MOMENTS[moment])
    if "restart" in obstacles:
        if "engine hangs" in obstacles and moment != "assigned":
            # Without its engine, a new daemon knows a container only from the task's status.
            world.require_within(1, lambda: world.tasks("slow")[0].status.container, step=0.001)
        host.agent.kill()
        world.run(1)
    if "data plane ends" in obstacles:
        host.kernel.end_dataplane()
    if "kernel refuses" in obstacles:
        host.kernel.calls.failure_rate = 1
    if "kernel hangs" in obstacles:
        host.kernel.calls.hang()
    if "engine hangs" in obstacles:
        host.engine.calls.hang()
    if "restart" in obstacles:
        host.agent.start()
    for name in world.hosts:
        world.set_availability(name, NodeAvailability.ACTIVE)
    if is_drained:
        world.rules.drained.add(host.name)
        world.set_availability(host.name, NodeAvailability.DRAIN)

    def serves():
        running = world.tasks("slow", TaskState.RUNNING)
        return any(not is_drained or task.node_id != host.name for task in running)

    world.require_within(
        rules.WITHOUT_DRIVER + rules.REPLACEMENT, serves, rules.STUCK_START, step=1
    )
    faults.repair_kernel(world, host)
    world.set_availability(host.name, NodeAvailability.ACTIVE)


def _assign_slow_task(world, host, name, has_progressed):
    """Create a service whose task is slow to listen, and run until its start has progressed."""
    for other in world.hosts:
        if other != host.name:
            world.set_availability(other, NodeAvailability.PAUSE)
    world.create(world.hosts["n1"], name, networks=[rules.NETWORK])

    def containers():
        known = host.engine.containers.values()
        return [each for each in known if each.task.service_annotations.name == name]

    def is_due():
        return world.tasks(name) and has_progressed(containers())

    world.require_within(20, is_due, step=0.001)
    for container in containers():
        if container.is_alive:
            container.run.listens_at = world.clock.now + 2500
            world.run(world.rng.choice((0, 1)))


COURSES = {
    start_hangs: 6,
    engine_hangs_while_networks_cannot_start: 1,
    running_networks_fail: 1,
    start_of_task_is_interrupted: 2,
}
"""These courses need only one manager. The numbers are their weights."""
