"""The course of a simulation of complete managers."""

from __future__ import annotations

from support.managers.administrator import Administrator
from support.managers.cluster import ClusterWorld, simulated
from support.managers.faults import FaultInjector

PACES = ((50, 300), (100, 500), (200, 1000))
"""Time between two faults of a wave (milliseconds)."""
WAVE, CALM = (300, 3000), (300, 2500)
"""Duration of a wave of faults and of the time without faults after it (milliseconds). Without such
times the managers would get little done, and the next wave would endanger little."""


def simulate(seed: int, *, duration: int = 12_000) -> ClusterWorld:
    """Run a seed, and raise an AssertionError if anything is wrong.

    In two seeds of ten, the group is resized to 1, 3, 5 and 3 voters under load. In one of ten, a
    member is restored from an old copy of its disk. In all others, the members change at random.
    """
    with simulated(seed):
        world = ClusterWorld(seed, voters=(1, 2, 3, 3, 3, 5, 5)[seed % 7], size=7)
        world.create_cluster()
        administrator = Administrator(world)
        if seed % 10 == 7 or seed % 10 == 8:
            faults = FaultInjector(world, changes=False, paces=PACES)
            administrator.begin(lambda: administrator.resize(1, 3, 5, 3))
        elif seed % 10 == 9:
            administrator.begin(lambda: administrator.resize(3))
            world.clock.run(2_000)
            faults = FaultInjector(world, changes=False, crashes=False, paces=PACES)
            administrator.begin(administrator.restore_old_copy)
        else:
            faults = FaultInjector(world, paces=PACES)
            for _ in range(4):
                world.grow_or_shrink()
                world.clock.run(400)
        faults.start()
        end = world.clock.now + duration
        while world.clock.now < end:
            faults.on = True
            world.clock.run(world.rng.randrange(*WAVE))
            faults.on = False
            world.heal()
            world.clock.run(world.rng.randrange(*CALM))
        faults.over = True
        for _ in range(60):
            world.clock.run(500)
            if administrator.done and not world.clients.busy and world.recovered():
                break
        assert administrator.done, "administration never ends after everything is healed"
        world.check_recovered()
        return world
