"""Keeps the pauses of Python's garbage collector short, because Raft sends no heartbeats during them.

The sessions of 5000 nodes are a million objects, and scanning them all for cycles takes almost as long as an election
timeout. It is also futile: sessions and stored objects have no cycles. So young objects are scanned often, and old ones
only when the process has grown more than the number of nodes accounts for.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from typing import Final

from manager.store import Store

YOUNG_SECONDS: Final = 0.1
"""How often young objects are searched. Python itself would wait for their number to grow, so it misses those that
replace others."""

THRESHOLDS: Final = (5000, 1, (1 << 31) - 1)
"""Python still collects young objects, because our timer cannot fire while the event loop is busy. It never collects
old ones."""

FEW_NODES: Final = 100
FEW_NODES_SECONDS: Final = 1.0
"""Replaces ``YOUNG_SECONDS`` in small clusters, which create little garbage."""

BLOCKS_PER_NODE: Final = 1000
"""More memory blocks than a node and its session need."""

SIZE_SECONDS: Final = 60.0
"""How often the size of the process is checked."""


async def collect_garbage(store: Store) -> None:
    """Run the garbage collector of this process until cancelled."""
    gc.set_threshold(*THRESHOLDS)
    needed = sys.getallocatedblocks()
    while True:
        pause = YOUNG_SECONDS if len(store.view.nodes) > FEW_NODES else FEW_NODES_SECONDS
        for _ in range(round(SIZE_SECONDS / pause)):
            await asyncio.sleep(pause)
            gc.collect(generation=1)
        needed = collect_if_grown(needed, len(store.view.nodes))


def collect_if_grown(needed: int, nodes: int) -> int:
    """Search all objects if there are far more memory blocks than ``needed``; return how many are needed now."""
    if sys.getallocatedblocks() <= 2 * needed + nodes * BLOCKS_PER_NODE:
        return needed
    gc.collect()
    return sys.getallocatedblocks()
