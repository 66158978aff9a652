"""Reduces the memory use of daemons."""

from __future__ import annotations

import gc
import os
import sys
from typing import Any, Final

GC_THRESHOLDS: Final = (50_000, 20, 50)
"""The store and gossip create many long-lived objects without cycles. With Python's defaults, searching them
for cycles takes a quarter of the time of a write. The same is true of imports."""


def prepare() -> None:
    """Call this before other modules are imported."""
    gc.set_threshold(*GC_THRESHOLDS)
    modules: dict[str, Any] = sys.modules
    modules["rich"] = None  # structlog would import it to colour tracebacks, which takes 4 MiB
    # gRPC reads this when it is imported. Its fork handlers are not needed, because children only call exec.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")


def imported() -> None:
    """Call this when all modules have been imported: the garbage collector ignores them from now on."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
