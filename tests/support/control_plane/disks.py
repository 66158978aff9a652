"""Disks that stay slow. A write of the log takes one sync, or three with a checkpoint."""

from functools import partial

from support.control_plane import faults, rules

SYNC_SECONDS = (0.1, 0.3, 0.6, 1, 2, 3, 4, 5)

CHANGE = 60
"""Seconds from a change's first attempt until it is scheduled, even if it needs an election."""
CALM = 40
"""Seconds for which the leader must then last."""
NOTICEABLE = 1
"""Seconds per sync from which a leader must hand over to a manager with a healthy disk."""

SLOW_LEADER = "a manager with a slow disk leads instead of a healthy one"


def slow_disks(world):
    """Any managers' disks become slow, and then the leader may pause or die."""
    rng = world.rng
    healthy_ms = world.leader().disk_ms
    size = len(world.managers)
    slow = rng.sample(world.managers, rng.choice((size, rng.randint(1, size), max(1, size - 1))))
    shared = rng.choice((None, *SYNC_SECONDS[-4:]))
    seconds = {manager.host: shared or rng.choice(SYNC_SECONDS) for manager in slow}
    world.journal.info("SLOW DISKS", seconds=seconds)
    world.checker.counts["fault slow disks"] += 1
    for host, longest in seconds.items():
        host.manager.disk_ms = round(longest * rng.choice((500, 999))), round(longest * 1000) + 1
    first_term = world.leader().core.term

    _change(world, "first")
    _disturb_leader(world)
    _change(world, "second")
    world.run(CALM)
    _change(world, "third")
    term = _highest_term(world)
    world.run(CALM)
    checkpointing = rng.choice(slow)
    checkpointing.syncs_at = world.clock.now + round(3000 * seconds[checkpointing.host])
    leader = world.leader()
    _change(world, "fourth")
    faster = [
        each
        for each in world.managers
        if 2 * seconds.get(each.host, 0) <= seconds[checkpointing.host]
    ]
    if leader is checkpointing and 2 * len(faster) > size and world.leader() in faster:
        term += 1  # An election is quicker than the checkpoint, so the leader hands over once.
    assert _highest_term(world) == term <= first_term + rules.MAX_ELECTIONS, rules.ENDLESS_ELECTIONS
    if len(slow) < size:
        assert seconds.get(world.leader().host, 0) < NOTICEABLE, SLOW_LEADER

    for manager in slow:
        manager.disk_ms = healthy_ms
    world.run(3 * max(seconds.values()))


def _disturb_leader(world):
    kind = world.rng.choice((None, faults.StuckManager, faults.KilledManager))
    if kind and world.leader():
        seconds = world.rng.choice((2, 5, 12))
        kind(world.leader().host, slow=0, stuck=seconds).begin(world)
        world.run(seconds)


def _change(world, name):
    world.create(world.rng.choice(world.managers).host, name)
    world.require_within(CHANGE, partial(_is_scheduled, world, name), rules.ENDLESS_ELECTIONS)


def _is_scheduled(world, name):
    return name in world.acknowledged and bool(world.tasks(name))


def _highest_term(world):
    return max(manager.core.term for manager in world.managers if manager.core)
