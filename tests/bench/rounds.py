"""Compares implementations in many short, alternating rounds.

A machine's speed drifts, so each result is divided by the peer's result of the same round. The
reported ratio is the median of these quotients. Its confidence interval is that of the sign test,
which assumes no particular distribution and is not moved by a few disturbed rounds. Rounds are
added until that interval is narrow.
"""

from __future__ import annotations

import math
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from bench.table import Ratio, Row, advantage, is_rate

CONFIDENCE = 0.95
MIN_ROUNDS = 6
"""The smallest sample whose range contains the true median with that confidence."""

MAX_ROUNDS = 400
PATIENCE = 300.0
"""Seconds after which a comparison adds no further rounds, however wide its interval is."""

LIMIT_VARIABLE = "SWARM_BENCH_ROUNDS"
"""The environment variable that limits the rounds of all comparisons."""

Name = TypeVar("Name")
Result = TypeVar("Result", bound=float | tuple[float, ...])


def limited(rounds: int) -> int:
    """Return a benchmark's number of rounds, or fewer if the user has set a limit."""
    return min(rounds, int(os.environ.get(LIMIT_VARIABLE, rounds)))


def alternate(
    measures: Mapping[Name, Callable[[], Result]], rounds: int, *, patience: float = PATIENCE
) -> dict[Name, list[Result]]:
    """Call each function once per round, reversing their order after every round.

    After ``rounds``, this continues until each ratio to the last function has a narrow interval.
    If the functions return tuples, their first values decide.
    """
    results: dict[Name, list[Result]] = {name: [] for name in measures}
    order = list(measures)
    deadline = time.monotonic() + patience
    for done in range(limited(MAX_ROUNDS)):
        if done >= rounds and (time.monotonic() >= deadline or _are_narrow(*results.values())):
            break
        for name in order:
            results[name].append(measures[name]())
        order.reverse()
    return results


def _are_narrow(*series: Sequence[Result]) -> bool:
    *others, peer = ([_first(result) for result in results] for results in series)
    ratios = [_paired_ratio(other, peer, unit="") for other in others]
    return all(ratio and ratio.is_narrow for ratio in ratios)


def _first(result: float | tuple[float, ...]) -> float:
    return result[0] if isinstance(result, tuple) else result


def _paired_ratio(ours: Sequence[float], theirs: Sequence[float], unit: str) -> Ratio | None:
    """Return the median of the rounds' ratios, or None if they are too few for an interval."""
    ratios = [advantage(own, other, unit) for own, other in zip(ours, theirs, strict=True)]
    if len(ratios) < MIN_ROUNDS:
        return None
    return Ratio(statistics.median(ratios), *median_interval(ratios))


def median_interval(sample: Sequence[float]) -> tuple[float, float]:
    """Return a confidence interval for the median of the population behind a sample."""
    count = len(sample)
    if count < MIN_ROUNDS:
        raise ValueError(f"a confidence interval needs at least {MIN_ROUNDS} rounds, not {count}")
    # The number of values below the true median is binomially distributed.
    rank = 0
    tail = 1 / 2**count
    while 2 * tail <= 1 - CONFIDENCE:
        rank += 1
        tail += math.comb(count, rank) / 2**count
    ordered = sorted(sample)
    return ordered[rank - 1], ordered[-rank]


def compare(
    what: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    *,
    unit: str,
    peer: str,
    target: float | None = None,
    goal: str = "",
) -> Row:
    """Return the row for two series of the same rounds. ``target`` is the ratio to reach.

    With fewer than :data:`MIN_ROUNDS` rounds, the row only has the ratio of the two medians.
    """
    best_first = sorted(ours, reverse=is_rate(unit))
    return Row(
        what=what,
        value=statistics.median(ours),
        unit=unit,
        best=best_first[0],
        worst=best_first[-1],
        count=len(ours),
        floor=statistics.median(theirs),
        floor_name=peer,
        paired=_paired_ratio(ours, theirs, unit),
        goal=goal,
        target=target,
    )


def compare_times(
    what: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    *,
    peer: str,
    target: float | None = None,
) -> Row:
    """Compare two series of seconds, and report them in milliseconds."""
    ours_ms = [1000 * seconds for seconds in ours]
    theirs_ms = [1000 * seconds for seconds in theirs]
    return compare(what, ours_ms, theirs_ms, unit="ms", peer=peer, target=target)
