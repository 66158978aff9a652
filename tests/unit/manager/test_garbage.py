"""When a manager searches all its objects for cycles."""

from __future__ import annotations

import gc
import sys
import weakref

from manager.process.garbage import BLOCKS_PER_NODE, collect_if_grown


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def test_only_unexplained_growth_starts_a_full_collection() -> None:
    gc.disable()
    try:
        garbage, blocks = weakref.ref(Cycle()), sys.getallocatedblocks()
        collect_if_grown(blocks, nodes=0)
        collect_if_grown(blocks // 3, nodes=blocks // BLOCKS_PER_NODE)
        assert garbage() is not None
        needed = collect_if_grown(blocks // 3, nodes=0)
        assert garbage() is None
        garbage = weakref.ref(Cycle())
        collect_if_grown(needed, nodes=0)
        assert garbage() is not None
    finally:
        gc.enable()
