"""Reduces the memory use of daemons, and the time that commands take to start."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
from collections.abc import Iterator
from typing import Final

GC_THRESHOLDS: Final = (50_000, 20, 50)
"""Garbage collection thresholds for daemons, which are higher than Python's defaults.

The store, gossip and imports create many long-lived objects without cycles. With the defaults,
scanning them takes a quarter of the time of a write.
"""


def prepare() -> None:
    """Tune the garbage collector and disable unused library features. Call before importing."""
    gc.set_threshold(*GC_THRESHOLDS)
    # gRPC reads this when it is imported. Its fork handlers are not needed, because children only
    # call exec.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # structlog loads rich whenever it is installed, which takes 4 MiB, and has no option against
    # that.
    with hidden_module("rich"):
        importlib.import_module("structlog")


@contextlib.contextmanager
def hidden_module(name: str) -> Iterator[None]:
    """Make a module that is not loaded yet seem to be missing, for all threads."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        del sys.modules[name]


def imported() -> None:
    """Exclude all existing objects from future garbage collections. Call after all imports."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
