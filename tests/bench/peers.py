"""Measure the CPU time to add 5000 gossiped endpoints, add one more, and remove them."""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path

from support.namespaces import stopwatch
from support.namespaces.overlay import Overlay, network_of

from bench.table import Row

PEERS = 5000
TURNS = 5


def run() -> Sequence[Row]:
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        world = Overlay(Path(folder))
        try:
            net = network_of(1, "10.7.0.0/16")
            one, _ = world.pair(net, planes=1)
            turns = [one.call(stopwatch.timed_peers, net, PEERS, "192.0.2.2") for _ in range(TURNS)]
        finally:
            world.close()
    return [
        Row(
            what=f"{PEERS} remote endpoints {what}, each",
            value=1e6 * statistics.median(turn[what] for turn in turns),
            best=1e6 * min(turn[what] for turn in turns),
            worst=1e6 * max(turn[what] for turn in turns),
            count=TURNS,
            unit="us",
        )
        for what in turns[0]
    ]
