"""What a benchmark returns, and the table it becomes."""

from __future__ import annotations

import re
import statistics
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rich.console import Console
from rich.table import Table

WIDTH = 180
"""Columns where the output is no terminal."""

LEGEND = "A ratio above 1 is better than the floor. Its 95% confidence interval is in parentheses."

NARROW = 1.1
"""The largest quotient of a confidence interval's ends that still counts as a result."""

_JUDGED = re.compile(r"(<=|>=) ([\d.,]+)")


class SkippedError(Exception):
    """A benchmark cannot run on this machine; the text says why."""


def is_rate(unit: str) -> bool:
    """Return whether more is better in a unit."""
    return unit.endswith("/s")


def advantage(value: float, reference: float, unit: str) -> float:
    """Return how many times better a value is than a reference, for both rates and costs."""
    return value / reference if is_rate(unit) else reference / value


@dataclass(frozen=True, slots=True)
class Ratio:
    """The median advantage over a peer, and its confidence interval."""

    median: float
    low: float
    high: float

    @property
    def is_narrow(self) -> bool:
        return self.high <= NARROW * self.low

    @property
    def verdict(self) -> str:
        if self.low > 1:
            return "better"
        if self.high < 1:
            return "worse"
        return "level" if self.is_narrow else "undecided"

    def __str__(self) -> str:
        text = f"{self.median:.2f} ({self.low:.2f} to {self.high:.2f}) {self.verdict}"
        return text if self.is_narrow else f"{text}, TOO WIDE"


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One measurement.

    Attributes:
        what: was measured.
        value: in ``unit``; the median where there were several.
        unit: ``ms``, ``s``, ``/s``, ``MiB`` and so on. More is better for units that end in ``/s``.
        best: of several; None for one number.
        worst: of several; None for one number.
        count: how many there were.
        floor: the same unit, measured in the same run: what no implementation can beat, or a peer.
        floor_name: what the floor is.
        goal: what it should be, for people. One that begins ``<= 1500`` or ``>= 5000`` (in
            ``unit``) is judged by ``value``.
        paired: the comparison with the floor, if both were measured in alternating rounds.
        target: the ratio to reach. It is judged by the confidence interval of ``paired``.
    """

    what: str
    value: float
    unit: str
    best: float | None = None
    worst: float | None = None
    count: int = 1
    floor: float | None = None
    floor_name: str = ""
    goal: str = ""
    paired: Ratio | None = None
    target: float | None = None

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> Row:
        """Restore a row from the result of ``dataclasses.asdict``."""
        if fields["paired"]:
            fields = {**fields, "paired": Ratio(**fields["paired"])}
        return cls(**fields)

    @property
    def ratio(self) -> float | None:
        """Factor by which the value is better than the floor, for both times and rates."""
        if self.paired:
            return self.paired.median
        if not self.floor or not self.value:
            return None
        return advantage(self.value, self.floor, self.unit)

    @property
    def met(self) -> bool | None:
        """Whether the goal is met; None if there is none, or the measurement cannot decide."""
        if self.paired and self.target:
            if self.paired.low < self.target <= self.paired.high:
                return None
            return self.paired.low >= self.target
        found = _JUDGED.match(self.goal)
        if found is None:
            return None
        bound = float(found[2].replace(",", ""))
        return self.value <= bound if found[1] == "<=" else self.value >= bound

    @property
    def plain(self) -> dict[str, Any]:
        """Everything, for JSON."""
        return {**asdict(self), "ratio": self.ratio, "met": self.met}


def of_times(
    what: str, seconds: Sequence[float], *, floor: float | None = None, **more: str
) -> Row:
    """Return a row with the median, minimum and maximum in ms. ``floor`` is in seconds."""
    return Row(
        what=what,
        value=statistics.median(seconds) * 1000,
        best=min(seconds) * 1000 if len(seconds) > 1 else None,
        worst=max(seconds) * 1000 if len(seconds) > 1 else None,
        count=len(seconds),
        unit="ms",
        floor=None if floor is None else floor * 1000,
        **more,
    )


def progress(text: str) -> None:
    """Print progress to standard error, so that a long measurement does not look like a hang."""
    sys.stderr.write(f"  {text}\n")
    sys.stderr.flush()


def render(title: str, rows: Sequence[Row]) -> None:
    """Print a benchmark's rows."""
    table = Table(title=title, title_justify="left", caption=LEGEND, highlight=False)
    table.add_column("measured", overflow="fold")
    for name in ("median", "best", "worst", "times", "floor", "ratio"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("floor is", overflow="fold")
    table.add_column("goal", overflow="fold")
    for row in rows:
        table.add_row(
            row.what,
            _number(row.value, row.unit),
            _number(row.best, row.unit),
            _number(row.worst, row.unit),
            str(row.count) if row.count > 1 else "",
            _number(row.floor, row.unit),
            _ratio(row),
            row.floor_name,
            _goal(row),
        )
    _print(table)


def render_ranges(title: str, runs: Sequence[Sequence[Row]]) -> None:
    """Print the range of each figure over separate runs of a benchmark."""
    table = Table(
        title=f"{title} Range of {len(runs)} runs.", title_justify="left", highlight=False
    )
    table.add_column("measured", overflow="fold")
    for name in ("median", "floor", "ratio"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("floor is", overflow="fold")
    for rows in zip(*runs, strict=True):
        first = rows[0]
        table.add_row(
            first.what,
            _range([row.value for row in rows], first.unit),
            _range([row.floor for row in rows], first.unit),
            _range([row.ratio for row in rows], ""),
            first.floor_name,
        )
    _print(table)


def _range(values: Sequence[float | None], unit: str) -> str:
    known = [value for value in values if value is not None]
    if not known:
        return ""
    return f"{_number(min(known), '')}to {_number(max(known), unit)}".rstrip()


def _print(table: Table) -> None:
    console = Console()
    (console if console.is_terminal else Console(width=WIDTH)).print(table)


def _ratio(row: Row) -> str:
    if row.paired:
        return str(row.paired)
    return "" if row.ratio is None else f"{row.ratio:.3g} (no interval)"


def _goal(row: Row) -> str:
    verdicts = {True: " (met)", False: " (MISSED)"}
    if row.target:
        undecided = " (within the interval)" if row.paired else ""
        return f"ratio {row.target:.3g}" + verdicts.get(row.met, undecided)
    return row.goal + verdicts.get(row.met, "")


def _number(value: float | None, unit: str) -> str:
    if value is None:
        return ""
    return f"{value:,.2f} {unit}" if value < 10 else f"{value:,.0f} {unit}"
