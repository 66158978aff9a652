"""Courses in which one step of a daemon's start hangs outside the data plane.

The steps are not listed here. They are whatever blocking calls a normal start makes.
"""

from dataclasses import replace
from unittest.mock import patch

from agent.dataplane.drivers import hardened_port
from agent.linux import privileges
from support.control_plane import daemon_faults as faults
from support.control_plane import rules

_NEEDED_BY_NEW_TASKS = "_Records._read"
"""A read that the start does not await. New tasks wait for it, as for any disk that hangs."""


def can_rewrite_headers():
    return True


def find_firewall_rule(*_):
    return ""


@patch.object(privileges, "can_rewrite_headers", can_rewrite_headers)
@patch.object(hardened_port, "find_rule", find_firewall_rule)
def start_hangs(world):
    """An exit and a drain must take effect. Consecutive seeds hang in consecutive steps."""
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
    faults.require_replacements(
        world, host, rules.EXIT_AT_START if agent.has_session else rules.LEASE
    )
    if world.rng.random() < 0.5:
        faults.require_drain(world, host)
    host.blocking.heal()
    world.require_within(rules.RETRY, lambda: agent.is_gossiping, rules.ENDLESS_WAIT)
    agent.options = options


def _steps_of_start(world, host):
    """Restart a daemon, and return the blocking functions that it calls before it gossips."""
    faults.take_daemon_away(world, host)
    host.blocking.called.clear()
    host.agent.start()
    world.require_within(5, lambda: host.agent.is_gossiping, step=0.001)
    steps = sorted(host.blocking.called - {_NEEDED_BY_NEW_TASKS})
    world.run(2)
    return steps


COURSES = {start_hangs: 0}
"""These courses need only one manager. The numbers are their weights."""
