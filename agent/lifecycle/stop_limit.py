"""Ends a daemon whose components do not stop in time.

A thread that hangs in the kernel or on a disk cannot be cancelled, and Python would wait for it.
Exiting without it is as safe as a crash: containers keep running, and the keeper takes over.
"""

from __future__ import annotations

import os
import signal
import threading
from typing import Final

import structlog

from swarm.process import stderr
from swarm.timing import STOP_TIMEOUT

LOG_TIMEOUT: Final = 2.0
"""Seconds after which the kernel ends the process, in case writing to the log hangs too."""

log = structlog.get_logger(component="daemon")


def limit_stop(seconds: float = STOP_TIMEOUT) -> None:
    """End this process with exit status 1 if it still runs after ``seconds``."""
    signal.setitimer(signal.ITIMER_REAL, seconds + LOG_TIMEOUT)
    timer = threading.Timer(seconds, _exit, (seconds,))
    timer.daemon = True
    timer.start()


def _exit(seconds: float) -> None:
    reason = f"a component has not stopped within {seconds:.0f} s; containers keep running"
    log.error("daemon.stop.overdue", reason=reason)
    stderr.drain()
    os._exit(1)
