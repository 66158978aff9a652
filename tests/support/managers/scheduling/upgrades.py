"""Updates that one release begins and another continues.

Run as a program with the source of an earlier release, this prints the interrupted worlds as JSON.
"""

from __future__ import annotations

import itertools
import json
import sys
from contextlib import contextmanager
from dataclasses import asdict
from unittest.mock import Mock

from support.managers.scheduling.queries import deploy
from support.managers.scheduling.services import Revision
from support.managers.scheduling.simulated_swarm import running_world

REPLICAS = 3

RELEASES = {
    "server": ({}, {}),
    "start-first": ({}, {"start_first": True, "behaviour": "listens late"}),
    "delayed": ({}, {"update_delay": 4}),
    "job": ({"behaviour": "finishes", "condition": "none", "monitor": 1},) * 2,
    "broken": ({}, {"behaviour": "aborts", "action": "rollback"}),
}
"""The settings before and after each update."""

MOMENTS = (0.1, 1.5, 4.5)
"""Seconds after the start of an update at which its managers are upgraded."""


def interrupt(name, mode, seconds):
    """Begin an update, and return the state of the managers and nodes after some time."""
    old, new = RELEASES[name]
    with running_world() as world:
        deploy(world, world.spec("web", mode, REPLICAS, **old))
        world.run(5)
        world.update("web", lambda _: world.spec("web", mode, REPLICAS, **new))
        world.run(seconds)
        agents = world.agents
        return {
            "name": name,
            "time": world.now(),
            "index": world.store.index,
            "snapshot": world.store.snapshot().hex(),
            "revisions": [asdict(revision) for revision in world.revisions.values()],
            "started": sorted(agents.started),
            "containers": {key: container.state for key, container in agents.containers.items()},
        }


@contextmanager
def resumed(saved, workers):
    """Yield a world that continues an interrupted one. It has no checker: that needs the past."""
    with running_world(seed=1, checker=lambda _: Mock()) as world:
        world.offset = saved["time"] - world.now()
        world.revisions = {it["number"]: Revision(**it) for it in saved["revisions"]}
        world.agents.workers = workers
        world.agents.started.update(saved["started"])
        world.restore(saved["index"], bytes.fromhex(saved["snapshot"]))
        world.agents.adopt(saved["containers"])
        yield world


if __name__ == "__main__":
    cases = itertools.product(RELEASES, ("replicated", "global"), MOMENTS)
    json.dump(list(itertools.starmap(interrupt, cases)), sys.stdout)
