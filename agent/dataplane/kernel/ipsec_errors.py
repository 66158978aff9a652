"""Reads the kernel's counters of dropped IPsec packets, and reports those that keep growing.

Source: Linux ``Documentation/networking/xfrm_proc.rst``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from swarm.reports.problems import Problem

WINDOW: Final = 300.0
"""Seconds for which drops are reported."""
TOLERATED: Final = 30
"""Tolerated drops per cause and ``WINDOW``. ``deploy/monitoring/alerts.yml`` has the same rate."""

_KEYS: Final = "check that the daemons of all nodes run and reach a manager"
_REMEDIES: Final = {
    "XfrmInStateProtoError": "they are damaged, forged or far out of order: check the network, "
    "and lower the 'limit' of queues that reorder packets, such as fq_codel",
    "XfrmInStateSeqError": "they arrive twice or far out of order: check the network for "
    "duplicates, and lower the 'limit' of queues that reorder packets, such as fq_codel",
    "XfrmInNoStates": f"this node lacks their key: {_KEYS}",
    "XfrmOutNoStates": f"this node lacks a key for the receiver: {_KEYS}",
    "XfrmOutPolBlock": f"this node lacks a key for the receiver: {_KEYS}",
}
_OTHER_REMEDY: Final = "if this lasts, report it with 'swarm doctor --bundle'"
_UNKNOWN_SPI: Final = "XfrmInNoStates"


def read() -> dict[str, int]:
    """Return the counters of the calling thread's network namespace, by cause."""
    try:
        lines = Path("/proc/thread-self/net/xfrm_stat").read_text(encoding="ascii").splitlines()
    except FileNotFoundError:  # without CONFIG_XFRM_STATISTICS
        return {}
    return {cause: int(count) for cause, count in map(str.split, lines)}


def combine(inside: Mapping[str, int], on_host: Mapping[str, int]) -> dict[str, int]:
    """Add to the IPsec namespace's counters the unknown SPIs of protocol 50, which stay outside."""
    counters = dict(inside)
    if _UNKNOWN_SPI in counters:
        counters[_UNKNOWN_SPI] += on_host[_UNKNOWN_SPI]
    return counters


class RecentErrors:
    """Keeps earlier values of the cumulative counters, to compute the recent drops."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, Mapping[str, int]]]()

    def add(self, now: float, counters: Mapping[str, int]) -> None:
        """Record the counters, and forget all but one of those from before the window."""
        self._samples.append((now, counters))
        while len(self._samples) > 1 and self._samples[1][0] <= now - WINDOW:
            self._samples.popleft()

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each cause of more than ``TOLERATED`` drops per ``WINDOW``."""
        if not self._samples:
            return
        (start, first), (end, last) = self._samples[0], self._samples[-1]
        tolerated = TOLERATED * max(1.0, (end - start) / WINDOW)
        for cause, count in last.items():
            if count - first.get(cause, count) > tolerated:
                yield Problem(
                    text=f"IPsec has dropped more than {TOLERATED} packets in the last "
                    f"{WINDOW / 60:.0f} minutes ({cause} in /proc/net/xfrm_stat of its namespace)",
                    remedy=_REMEDIES.get(cause, _OTHER_REMEDY),
                )
