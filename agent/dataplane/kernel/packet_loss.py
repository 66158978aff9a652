"""Counts the lost probes on a path, for ``swarm trace`` and the doctor.

A probe is lost only if a later one is answered first. So a slow link, a stalled daemon and a node
that never answers show no loss, and a healthy path waits for no timeout.

A quick screening ends the test if it loses nothing, which happens once in 45,000 times at a loss
of 20 %. Otherwise a longer count decides alone. It sends so few probes at a time that 50 nodes
together cannot overflow the default buffer of the socket that answers them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

SCREENING_PROBES: Final = 48
SCREENING_WINDOW: Final = 16
"""Number of probes that the screening sends at a time."""
COUNT_PROBES: Final = 200
COUNT_WINDOW: Final = 5
"""Number of probes that the longer count sends at a time."""
SECONDS: Final = 3.0
"""Time limit for each of the two stages."""
PAUSE: Final = 0.1
"""Seconds without an answer to the latest probe, after which another one follows."""

Send = Callable[[], asyncio.Future[bool]]
"""Sends a probe. The result is true once it is answered, or false if probing has ended."""


class Loss(NamedTuple):
    """The number of probes up to the last answered one, and how many of them were lost."""

    counted: int = 0
    lost: int = 0


async def count_loss(send: Send) -> Loss:
    screening = await _count(send, SCREENING_PROBES, SCREENING_WINDOW)
    return await _count(send, COUNT_PROBES, COUNT_WINDOW) if screening.lost else screening


async def _count(send: Send, total: int, window: int) -> Loss:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + SECONDS
    probes: list[asyncio.Future[bool]] = []
    answered: list[int] = []
    counted = 0
    try:
        while counted < total and loop.time() < deadline:
            room = min(counted + window, total) - len(probes)
            probes += [send() for _ in range(max(room, 1))]
            await asyncio.wait(probes[-1:], timeout=PAUSE)
            if probes[-1].done() and not probes[-1].result():
                break
            answered = [number for number, probe in enumerate(probes, 1) if probe.done()]
            counted = max(answered, default=0)
    finally:
        for probe in probes:
            probe.cancel()
    return Loss(counted, counted - len(answered))
