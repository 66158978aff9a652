"""The course of a seed: a swarm starts, something stalls, and everything must recover."""

import random
from functools import partial

from support.control_plane import (
    busy_engine,
    daemon_faults,
    disks,
    faults,
    rules,
    service_changes,
    start_faults,
)
from support.control_plane.rules import NETWORK
from support.control_plane.world import simulated_world
from swarm.model import TaskState
from swarm.presence import Presence, presence_of


def one_fault(world, fault=None):
    """One host has a fault. The others keep their tasks, and their managers keep working."""
    fault = fault or _draw_fault(world, list(world.hosts.values()))
    fault.begin(world)
    healthy = [each.host for each in world.managers if each.host is not fault.host]
    if not healthy and fault.harms_node:
        world.rules.excused.update(world.hosts)  # the only manager cannot tell who is cut off
    user = world.rng.choice(healthy or [fault.host])
    # The stall may hit any step of this change: the call, its commit or its scheduling.
    world.after(max(0, fault.slow - world.rng.random() / 25), world.create, user, "before")
    world.run(fault.slow)
    left, bound = fault.stuck, rules.TAKEOVER
    if healthy and left > bound:
        world.create(user, "during")
        left -= world.require_within(
            bound, partial(_is_scheduled, world, "during"), rules.NO_TAKEOVER
        )
    world.run(max(0, left))


def several_faults(world):
    """The faults of several hosts overlap, so any node may go down."""
    world.rules.excused.update(world.hosts)
    hosts, end = list(world.hosts.values()), 0
    for number in range(world.rng.randint(2, 3)):
        fault, start = _draw_fault(world, hosts), round(world.rng.uniform(0, 8), 3)
        hosts.remove(fault.host)
        world.after(start, fault.begin, world)
        world.after(start, world.create, world.rng.choice(world.managers).host, f"during{number}")
        end = max(end, start + fault.slow + fault.stuck)
    world.run(end)


def stuck_disk_of_leader(world):
    one_fault(world, faults.StuckDisk(world.leader().host, slow=0.05, stuck=16))


def stuck_loop_of_leader(world):
    """Raft sees nothing wrong, so only the leader's watchdog can hand over."""
    one_fault(world, faults.StuckScheduler(world.leader().host, slow=0.05, stuck=20))


def stall_while_scheduling(world):
    """The leader stalls as soon as it has applied a change, so the scheduler is at work."""
    fault = world.rng.choice((faults.StuckDisk, faults.StuckManager, faults.StuckMainThread))
    leader, seconds = world.leader().host, world.rng.choice((0.9, 4, 12))
    world.create(leader, "before")
    world.require_within(
        5, lambda: world.view.services.find("before"), rules.NO_CHANGES, step=0.001
    )
    fault(leader, slow=0, stuck=seconds).begin(world)
    world.run(seconds)


def stuttering_follower(world):
    """The follower with the most sessions answers slowly, and then hangs."""
    in_use = [agent.manager for agent in world.agents]
    followers = [each for each in world.managers if each is not world.leader()]
    victim = max(followers or world.managers, key=in_use.count)
    fault = world.rng.choice((faults.StuckManager, faults.StuckMainThread))
    one_fault(world, fault(victim.host, slow=10, stuck=20))


def stopped_daemon(world):
    """A daemon restarts or stays away, while a job starts and the leader or a link stalls."""
    rng = world.rng
    host = rng.choice(list(world.hosts.values()))
    users = [each.host for each in world.managers if each.host is not host]
    world.require_within(rules.ENDPOINTS, world.rules.endpoints_settled, rules.UNREACHABLE)
    host.engine.shutdown_ms = 60_000  # its containers need their whole grace period
    world.checker.counts["fault stopped daemon"] += 1
    since_stop = world.stopwatch()
    host.agent.shut_down()
    world.require_within(5, lambda: not host.agent.up, rules.ENDLESS_STOP)
    assert presence_of(world.view.nodes.get(host.name)) is Presence.STOPPED, (
        "a stop is not confirmed"
    )
    world.rules.reachable.add(host.name)
    world.run(rng.uniform(0.1, 12))
    if users:
        world.create(rng.choice(users), "early-job", "global job")
    leader = world.leader()
    if leader and rng.random() < 0.5:
        kind = rng.choice((faults.StuckManager, faults.StuckDisk, faults.KilledManager))
        kind(leader.host, slow=0, stuck=8).begin(world)
    else:
        faults.ShortOutage(host, slow=0, stuck=8).begin(world)
    world.run(8)
    is_reachable = partial(world.rules.are_reachable, host.name)
    world.require_within(rules.STOPPED_ENDPOINTS, is_reachable, rules.UNREACHABLE)
    world.run(max(0, 30 - since_stop()))
    assert is_reachable(), rules.UNREACHABLE
    if rng.random() < 0.5:
        world.rules.excused.add(host.name)
        world.run(min(rng.uniform(42, 80), rules.LEASE) - since_stop())
        if since_stop() >= rules.LEASE:
            serving = [task for agent in world.agents for task in agent.serving() if task.slot]
            assert len(serving) == len(world.hosts), rules.ENDLESS_WAIT
            assert bool(host.agent.serving()) != bool(users), "the wrong tasks are stopped"
    host.agent.start()


_WITH_ONE_MANAGER = (
    daemon_faults.COURSES | start_faults.COURSES | service_changes.COURSES | busy_engine.COURSES
)
COURSES = {
    stopped_daemon: 5,
    one_fault: 24,
    several_faults: 4,
    disks.slow_disks: 2,
    stuck_disk_of_leader: 1,
    stuck_loop_of_leader: 1,
    stall_while_scheduling: 3,
    stuttering_follower: 3,
    **_WITH_ONE_MANAGER,
}
"""What can happen in a seed, with its weight."""


def simulate(seed, course=None, weights=COURSES, **options):
    """Run a seed, and raise an AssertionError if it breaks a rule. The course gets ``options``."""
    rng = random.Random(f"swarm {seed}")
    managers = rng.choices((1, 3, 5), (10, 29, 1))[0]
    workers = 2 if managers == 1 else rng.choice((1, 1, 2))
    ticks = rng.choice((1, *[4] * 9))  # fewer heartbeats of Raft make a seed cheaper
    course = course or rng.choices(list(weights), weights.values())[0]
    if course in _WITH_ONE_MANAGER:
        managers, workers = 1, rng.choice((2, 2, 3))
    with simulated_world(seed, managers=managers, workers=workers, heartbeat_ticks=ticks) as world:
        world.agents[-1].gossips_like_docker = rng.random() < 0.25
        world.journal.info(
            "COURSE", name=course.__name__, docker=world.agents[-1].gossips_like_docker
        )
        world.start()
        world.create(world.hosts["n1"], "web", replicas=len(world.hosts), networks=[NETWORK])
        world.require_within(5, lambda: world.acknowledged and world.rules.tasks_settled())
        world.run(rng.uniform(0, 4))
        course(world, **options)
        _recover(world)
    return world


def _draw_fault(world, hosts):
    rng = world.rng
    leader = world.leader().host
    host = leader if leader in hosts and rng.random() < 0.3 else rng.choice(hosts)
    kind = rng.choice([kind for kind in faults.KINDS if host.manager or not kind.needs_manager])
    slow = rng.choice((0.05, rng.uniform(4, 14)))
    stuck = rng.uniform(*rng.choices(((0.3, 15), (15, 36), (36, 150)), (24, 15, 1))[0])
    return kind(host, round(slow, 3), round(stuck, 3))


def _is_scheduled(world, name):
    return name in world.acknowledged and bool(world.tasks(name))


def _recover(world):
    """Check that everything works again in time, however long the faults have lasted."""
    world.journal.info("FAULTS OVER")
    user, elapsed = world.rng.choice(world.managers).host, world.stopwatch()

    def require(bound, condition, rule):
        world.require_within(bound - elapsed(), condition, rule)

    def has_run_everywhere():
        jobs = {"job"} | world.acknowledged & {"early-job"}
        return all(len(world.tasks(job, TaskState.COMPLETE)) == len(world.hosts) for job in jobs)

    world.create(user, "after")
    require(rules.CHANGES, lambda: "after" in world.acknowledged, rules.NO_CHANGES)
    world.require_within(rules.SCHEDULING, partial(world.tasks, "after"), rules.SCHEDULER_SLEEPS)
    require(rules.NODES, world.rules.all_ready, rules.ENDLESS_WAIT)
    world.create(user, "job", "global job")
    require(rules.NODES, has_run_everywhere, rules.ENDLESS_WAIT)
    require(rules.NODES, world.rules.tasks_settled, rules.ENDLESS_WAIT)
    require(
        rules.ENDPOINTS,
        world.rules.endpoints_settled,
        lambda: f"{rules.UNREACHABLE}: {world.rules.wrong_endpoints()}",
    )
    if world.rules.forbids_returns:
        world.run(rules.QUIET)
        assert world.rules.endpoints_settled(), (
            f"{rules.UNREACHABLE} again: {world.rules.wrong_endpoints()}"
        )
    assert not world.rules.returns, f"{rules.RETURNS}: {world.rules.returns}"
    assert all(map(world.view.services.find, world.acknowledged)), "an acknowledged change is lost"
