"""Stored data: the scheduler finishes the updates that the real scheduler of 0.9.0 has begun."""

import json
import subprocess

import pytest
from support.lab.releases import PROJECT, V0_9, Release
from support.managers.scheduling.agents import Worker
from support.managers.scheduling.queries import running, seconds_until, status, tasks
from support.managers.scheduling.upgrades import REPLICAS, resumed

from swarm.model import TaskState

_INTERRUPT = """
import runpy, sys
sys.path.append(sys.argv[1])
runpy.run_module("support.managers.scheduling.upgrades", run_name="__main__")
"""

WORKERS = (
    {},
    dict.fromkeys(("n1", "n2", "n3"), Worker.DOCKER),
    {"n2": Worker.DOCKER},
)


def finish(world):
    """Run until the update has ended, and return the lowest number of running tasks meanwhile."""
    counts = []

    def has_ended():
        counts.append(len(running(world)))
        return status(world) not in {"updating", "rollback_started"}

    seconds_until(world, has_ended)
    world.run(10)
    return min(counts)


def check(world, name):
    assert status(world) in {"updating", "rollback_started"}
    fewest = finish(world)
    revisions = [task.spec.force_update for task in running(world)]
    if name == "broken":
        assert (status(world), revisions) == ("rollback_completed", [0] * REPLICAS)
        return
    assert (status(world), len(world.agents.started)) == ("completed", 2 * REPLICAS)
    if name == "job":
        assert len(tasks(world, TaskState.COMPLETE)) == 2 * REPLICAS
    else:
        assert revisions == [1] * REPLICAS
        assert fewest >= (REPLICAS if name == "start-first" else REPLICAS - 1)


@pytest.mark.release
def test_an_update_of_release_0_9_ends_after_the_upgrade(tmp_path):
    release = Release.extract(V0_9, tmp_path / "release")
    output = subprocess.check_output([*release.python, "-c", _INTERRUPT, PROJECT / "tests"])
    interrupted = json.loads(output)
    assert interrupted
    for saved in interrupted:
        for workers in WORKERS:
            with resumed(saved, workers) as world:
                check(world, saved["name"])
