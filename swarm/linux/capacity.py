"""Reads a host's cores and memory as Docker does, so that both agree inside an LXC container.

``os.cpu_count`` and ``os.sysconf`` can describe the outer machine there.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

_MEMINFO: Final = Path("/proc/meminfo")


def cores() -> int:
    """Return the number of cores on which this process may run."""
    return len(os.sched_getaffinity(os.getpid()))


def memory_bytes() -> int:
    """Return the size of the host's memory."""
    words = _MEMINFO.read_bytes().split()
    return int(words[words.index(b"MemTotal:") + 1]) * 1024
