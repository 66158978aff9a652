"""The leader's CPU time for one task's change, and for scaling a service up.

The real store, scheduler and task reaper run on a log in memory, with simulated nodes, so the time
includes building and applying the transactions, but not Raft or gRPC. A change is a task that fails
and is replaced. The floor for the large service is the small one, and the floor for scaling is the
same placements written without a scheduler.
"""

from __future__ import annotations

import gc
import statistics
import time
from dataclasses import replace
from functools import partial

from support.managers.scheduling.services import scaled
from support.managers.scheduling.simulated_swarm import running_world

from bench.table import Row, of_times, progress
from manager.cluster.changes import BATCH_SIZE
from manager.cluster.placement import place_tasks
from swarm.contract import SCHEDULER_LABEL
from swarm.model import Annotations, TaskState
from swarm.scheduler.model import TaskPlacement

SIZES = (1_000, 10_000)
NODES = 100
CHANGES = 20
ROUNDS = 3


class _Unchecked:
    """The simulation's checks would cost more than the scheduler."""

    def __init__(self, world):
        pass

    def check(self, changes):
        pass


def run() -> list[Row]:
    """Measure."""
    small, large = SIZES
    few, many = _changes(small), _changes(large)
    progress("scaling")
    bare = statistics.median(_scale(small, scheduled=False) for _ in range(ROUNDS))
    return [
        of_times(f"replace a failed task, {small:,} replicas", few),
        of_times(
            f"replace a failed task, {large:,} replicas",
            many,
            floor=statistics.median(few),
            floor_name=f"{small:,} replicas",
            goal=f"ratio at least {small / large:g}",
        ),
        of_times(
            f"scale from 0 to {small:,} assigned tasks",
            [_scale(small, scheduled=True) for _ in range(ROUNDS)],
            floor=bare,
            floor_name="placements alone",
        ),
    ]


def _changes(replicas):
    progress(f"{replicas:,} replicas")
    with running_world(nodes=NODES, checker=_Unchecked) as world:
        world.create(world.spec("web", replicas=replicas))
        world.run(30)
        containers = list(world.agents.containers.values())
        assert [it.state for it in containers] == [TaskState.RUNNING] * replicas
        gc.collect()
        times = []
        for container in containers[:CHANGES]:
            start = time.process_time()
            world.agents.end(container)
            world.run(10)
            times.append(time.process_time() - start)
        assert sum(it.runs for it in world.agents.containers.values()) == replicas
        return times


def _scale(replicas, *, scheduled):
    with running_world(nodes=NODES, checker=_Unchecked) as world:
        world.agents.cut_off.update(node.id for node in world.store.view.nodes)  # nothing reports
        labels = {} if scheduled else {SCHEDULER_LABEL: "bench"}
        annotations = Annotations(name="web", labels=labels)
        world.create(replace(world.spec("web", replicas=0), annotations=annotations))
        world.run(1)
        gc.collect()
        start = time.process_time()
        if scheduled:
            world.update("web", lambda spec: scaled(spec, replicas))
            world.run(1)
        for first in () if scheduled else range(1, replicas + 1, BATCH_SIZE):
            slots = range(first, min(first + BATCH_SIZE, replicas + 1))
            placements = [
                TaskPlacement(node_id=f"n{slot % NODES + 1}", service_id="web", slot=slot)
                for slot in slots
            ]
            world.write(partial(place_tasks, placements=placements, task_ids=[*map(str, slots)]))
        seconds = time.process_time() - start
        assert len(world.store.view.tasks) == replicas
        return seconds
