"""A clock for the instructions that one thread's packets cost in the emulated machine.

Elapsed time there also counts the daemons' work, and the host's real time while the core is idle.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.exchanges import Clock

_CPUCLOCK_SCHED = 2  # linux/posix-timers.h


@contextmanager
def packet_clock() -> Iterator[Clock]:
    """Yield the CPU time of this thread and of ``ksoftirqd``, which handles some of its packets.

    Both run ahead of all other processes meanwhile, so that none of these handles a packet.
    """
    ksoftirqd = _find_process("ksoftirqd/0")
    its_clock = ~ksoftirqd << 3 | _CPUCLOCK_SCHED  # as clock_getcpuclockid(3) returns it
    threads = (0, ksoftirqd)
    for priority, thread in enumerate(threads, 1):
        os.sched_setscheduler(thread, os.SCHED_FIFO, os.sched_param(priority))
    try:
        yield lambda: time.thread_time() + time.clock_gettime(its_clock)
    finally:
        for thread in threads:
            os.sched_setscheduler(thread, os.SCHED_OTHER, os.sched_param(0))


def _find_process(name: str) -> int:
    for path in Path("/proc").glob("[0-9]*/comm"):
        with suppress(OSError):  # it has ended
            if path.read_text().strip() == name:
                return int(path.parent.name)
    raise RuntimeError(f"{name} does not run")
