"""Courses in which a daemon's start hangs, or has to be repeated."""

from dataclasses import replace
from unittest.mock import patch

from agent.dataplane.drivers import hardened_port
from agent.linux import privileges
from support.control_plane import daemon_faults as faults
from support.control_plane import rules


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


COURSES = {start_hangs: 6, engine_hangs_while_networks_cannot_start: 1, running_networks_fail: 1}
"""These courses need only one manager. The numbers are their weights."""
