"""Names a process for ``ps`` and ``top``, which would otherwise show only ``python``."""

from __future__ import annotations

import contextlib
from pathlib import Path


def set_process_name(name: str) -> None:
    """Set this process's name, of which the kernel keeps 15 bytes. Its command line is unchanged.

    Threads that start afterwards inherit the name.
    """
    with contextlib.suppress(OSError):  # /proc may be read-only.
        Path("/proc/self/comm").write_text(name, encoding="ascii")
