"""Watches the tasks' processes while no daemon is running.

The managers keep a stopped daemon's tasks in place only on the assumption that they serve.
``Held.settings`` has a command that tells them otherwise, and the tasks' directories in /proc.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from agent import processes
from agent.keeper.protocol import TASKS, Held

POLL_SECONDS: Final = 1.0

WATCH_SECONDS: Final = 3600.0
"""Time after which the watch ends. It covers a grace period that new leaders have restarted."""


def watch_entry(run_dir: Path, command: Sequence[str], directories: Iterable[Path]) -> Held:
    """Return the entry that makes the keeper process run ``command`` when a process has ended."""
    placeholder = socket.socket(socket.AF_UNIX)  # every entry has a socket
    settings = (tuple(command), tuple(map(str, directories)))
    return Held(TASKS, TASKS, str(run_dir / "session.json"), settings, (placeholder,))


async def watch_tasks(held: Held) -> None:
    """Wait for one of the processes to end, and then run the command."""
    command, directories = held.settings
    async with asyncio.timeout(WATCH_SECONDS):
        while not any(map(_has_ended, directories)):  # noqa: ASYNC110  # may be in another namespace
            await asyncio.sleep(POLL_SECONDS)
        await processes.output("the report", *command, env=os.environ, within=WATCH_SECONDS)


def _has_ended(directory: str) -> bool:
    try:
        with open(f"{directory}/status", "rb") as file:  # noqa: PTH123
            status = file.read()
    except (FileNotFoundError, ProcessLookupError):
        return True
    # A process whose first thread has exited is a zombie too, although its other threads run.
    return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status
