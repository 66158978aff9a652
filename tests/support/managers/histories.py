"""Checks whether what clients saw of one object is linearisable.

Each call must take effect at one moment between its start and its end, in an order that the
object's rules allow. A call without a known end may take effect at any time after its start, or
never. The search keeps all possible states of the object, with the calls in progress that have
already taken effect. Source: Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), with
the optimisations of Lowe, "Testing for linearizability" (2017).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

MAX_CONFIGURATIONS = 200_000
"""Number of possibilities above which the search gives up."""

Step = Callable[[Any], Iterable[Hashable]]
"""Maps the state before a call to the possible states after it, if the call is possible."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """What a client saw of a call. ``end`` is None if it got no result."""

    start: int
    end: int | None
    text: str
    step: Step


class UndecidedError(Exception):
    """There are too many concurrent calls to check all possibilities."""


class NotLinearisableError(AssertionError):
    """No order of the calls explains the results."""


def check(what: object, calls: Sequence[Call], initial: Hashable) -> None:
    """Check the history of one object.

    Raises:
        NotLinearisableError: it is impossible; the text lists the calls.
        UndecidedError: too many possibilities.
    """
    moments = [(call.start, 0, number) for number, call in enumerate(calls)]
    moments += [(call.end, 1, number) for number, call in enumerate(calls) if call.end is not None]
    # Starts come before ends at the same moment, because such calls overlap.
    moments.sort()
    under_way: set[int] = set()
    configurations: set[tuple[Hashable, frozenset[int]]] = {(initial, frozenset())}
    for moment, ending, number in moments:
        if not ending:
            under_way.add(number)
            continue
        configurations = _states_after(number, calls, under_way, configurations)
        under_way.discard(number)
        if not configurations:
            raise NotLinearisableError(_story(what, calls, number, moment))


def _states_after(
    ending: int,
    calls: Sequence[Call],
    under_way: set[int],
    configurations: set[tuple[Hashable, frozenset[int]]],
) -> set[tuple[Hashable, frozenset[int]]]:
    """Return the possible states once a call has taken effect."""
    result: set[tuple[Hashable, frozenset[int]]] = set()
    seen = _Explored({number for number in under_way if calls[number].end is None})
    stack = [each for each in configurations if seen.add(*each)]
    while stack:
        state, happened = stack.pop()
        if ending in happened:
            result.add((state, happened - {ending}))
            continue
        for number in under_way - happened:
            then = happened | {number}
            stack += [(now, then) for now in calls[number].step(state) if seen.add(now, then)]
        if seen.count > MAX_CONFIGURATIONS:
            raise UndecidedError
    return result


class _Explored:
    """The possibilities that were already explored.

    Args:
        optional: calls without a known end. A possibility in which such a call has not taken effect
            yet includes the one with the same state in which it has.
    """

    def __init__(self, optional: set[int]) -> None:
        self.count = 0
        self._optional = optional
        self._found: dict[tuple[Hashable, frozenset[int]], list[frozenset[int]]] = {}

    def add(self, state: Hashable, happened: frozenset[int]) -> bool:
        """Add a possibility. Return False if an explored one includes it."""
        spent = happened & self._optional
        known = self._found.setdefault((state, happened - self._optional), [])
        if any(each <= spent for each in known):
            return False
        known.append(spent)
        self.count += 1
        return True


def _story(what: object, calls: Sequence[Call], ending: int, moment: int) -> str:
    lines = [
        f"{call.start:>7} {'' if call.end is None else call.end:>7} {call.text}"
        + (" <- cannot be" if number == ending else "")
        for number, call in sorted(enumerate(calls), key=lambda each: each[1].start)
        if call.start <= moment
    ]
    return f"{what} is not linearisable at {moment}:\n" + "\n".join(lines)
