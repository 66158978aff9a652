"""Prints check results in human-readable or machine-readable form."""

from __future__ import annotations

import re
import shutil
import sys
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import click

from swarmctl.diagnose.check import Check, Status, first_failure, lacks_access
from swarmctl.diagnose.connectivity import DESCRIPTIONS, Connectivity, Result
from swarmctl.text import natural, printable

FIRST_CELL: Final = "from / to"
MAX_FAILURES: Final = 10
"""Maximum number of node pairs whose errors are printed."""

MIN_WIDTH: Final = 30
"""Minimum number of characters for the text on each line, however narrow the terminal is."""

_CAUSES: Final = (
    *("kernel", "addresses", "progress", "cluster", "daemon", "nodes", "agents", "engine"),
    *("certificates", "ports", "gossip", "tunnels", "encryption", "backends", "tasks"),
)
"""The checks whose failures cause others. Each can explain those that follow it."""
_THREATS: Final = frozenset({"managers", "disk", "programs"})
"""The checks that can fail while all services still work."""

_MARKS: Final = {
    Status.OK: ("✓", "green"),
    Status.WARNING: ("!", "yellow"),
    Status.FAILED: ("✗", "red"),
    Status.UNKNOWN: ("?", "blue"),
}


def print_checks(checks: Iterable[Check], *, fixes: bool) -> None:
    """Print one line per check. If ``fixes`` is true, also print the remedies."""
    checks = list(checks)
    width = _name_width(checks)
    for check in checks:
        _print_check(check, width, with_fix=fixes)


def print_report(checks: Sequence[Check], *, remark: str = "") -> None:
    """Print the doctor's checks, then advice, then warnings, and a summary with the failures."""
    width = _name_width(checks)
    advice = [check for check in checks if check.status is Status.WARNING and check.is_note]
    warnings = [check for check in checks if check.status is Status.WARNING and not check.is_note]
    others = [check for check in checks if check.status is not Status.WARNING]
    for heading, section in (("", others), ("Advice:", advice), ("Warnings:", warnings)):
        if heading and section:
            click.secho(f"\n{heading}", bold=True)
        for check in section:
            _print_check(check, width, with_fix=True)
    if remark:
        click.echo(f"\n{_fill(remark)}")
    failures = sorted((check for check in checks if check.status is Status.FAILED), key=_urgency)
    counts = {
        "failed": len(failures),
        "warning" if len(warnings) == 1 else "warnings": len(warnings),
        "with advice": len(advice),
        "not tested": sum(check.status is Status.UNKNOWN for check in checks),
    }
    summary = ", ".join(f"{count} {what}" for what, count in counts.items() if count)
    if lacks_access(checks):
        summary += "; the swarm was not checked"
    elif not failures:
        summary = f"nothing failed; {summary}" if summary else "all checks passed"
    click.secho(f"\n{_fill(f'Summary: {summary}')}", bold=True)
    for check in failures:
        _print_check(check, width, with_fix=check is failures[0])


def _urgency(check: Check) -> int:
    """Return a failure's place in the summary: causes, then their effects, then the rest."""
    if check.name in _CAUSES:
        return _CAUSES.index(check.name)
    return len(_CAUSES) + (check.name in _THREATS)


def _name_width(checks: Iterable[Check]) -> int:
    return max((len(check.name) for check in checks), default=0)


def _print_check(check: Check, width: int, *, with_fix: bool) -> None:
    indent = width + 4
    text = _fill(printable(check.text), indent)
    click.echo(f"{_mark(check.status)} {printable(check.name):<{width}}  {text}")
    if with_fix and check.fix:
        print_fix(check, indent)


def print_trace(hops: Sequence[Check]) -> None:
    """Print the hops of a trace, then the remedy for the first failure or for all warnings."""
    print_checks(hops, fixes=False)
    failure = first_failure(hops)
    for hop in hops:
        if hop is failure or (failure is None and hop.fix):
            click.echo()
            print_fix(hop)


def print_fix(check: Check, indent: int = 0) -> None:
    text = _fill(printable(check.fix), indent + len("Fix: "), map(printable, check.commands))
    click.echo(f"{'':<{indent}}{click.style('Fix:', bold=True)} {text}")


def _fill(text: str, indent: int = 0, commands: Iterable[str] = ()) -> str:
    """Fit a text that begins in column ``indent`` to the terminal.

    Redirected text stays on one line, because scripts search whole lines.
    """
    if not sys.stdout.isatty():
        return text
    width = max(shutil.get_terminal_size().columns - indent, MIN_WIDTH)
    return f"\n{'':<{indent}}".join(_lines(text, commands, width))


def _lines(text: str, commands: Iterable[str], width: int) -> Iterator[str]:
    """Wrap a text, but give each command one line, without the punctuation around it."""
    wrap = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False).wrap
    longest_first = sorted(filter(None, commands), key=len, reverse=True)
    position = 0
    if longest_first:
        choices = "|".join(map(re.escape, longest_first))
        for match in re.finditer(rf"('?)({choices})\1[,.;]? ?", text):
            yield from wrap(text[position : match.start()])
            yield f"  {match[2]}" if match.start() else match[2]
            position = match.end()
    yield from wrap(text[position:])


def as_json(check: Check) -> dict[str, Any]:
    fields = ("name", "status", "text", "fault", "fix", "command")
    values = {name.title(): str(getattr(check, name)) for name in fields}
    return {key: value for key, value in values.items() if value}


def print_connectivity(report: Connectivity) -> None:
    """Print the connectivity matrix, a summary of each kind of test, and the failures."""
    nodes = sorted(report.nodes, key=natural)
    width = max(map(len, [FIRST_CELL, *nodes]))
    failures: dict[tuple[str, str], list[Result]] = {}
    for result in report.results:
        if result.error:
            failures.setdefault((result.source, result.target), []).append(result)
    click.echo(f"{FIRST_CELL:<{width}}  " + "  ".join(map(printable, nodes)))
    for source in nodes:
        cells = []
        for target in nodes:
            status = Status.FAILED if (source, target) in failures else Status.OK
            mark = "-" if source == target else _mark(status)
            cells.append(mark + " " * (len(target) - 1))
        click.echo(f"{printable(source):<{width}}  " + "  ".join(cells).rstrip())
    click.echo()
    for test, description in DESCRIPTIONS.items():
        results = [result for result in report.results if result.test is test]
        if not results:
            click.echo(f"- {'not tested':<12} {description}")
            continue
        works = sum(not result.error for result in results)
        status = Status.OK if works == len(results) else Status.FAILED
        click.echo(f"{_mark(status)} {works:>4} of {len(results):<4} {description}")
    print_checks(report.encryption, fixes=True)
    for kind, untested in ((Status.FAILED, report.broken), (Status.UNKNOWN, report.skipped)):
        for node, reason in untested.items():
            click.echo(f"{_mark(kind)} {printable(node)} was not tested: {printable(reason)}")
    for (source, target), results in list(failures.items())[:MAX_FAILURES]:
        tests = ", ".join(f"{result.test} ({printable(result.error)})" for result in results)
        path = printable(f"{source} to {target or 'the service or outside'}")
        click.echo(f"{_mark(Status.FAILED)} {path}: {tests}")
    if len(failures) > MAX_FAILURES:
        click.echo(f"  and {len(failures) - MAX_FAILURES} more")


def _mark(status: Status) -> str:
    mark, colour = _MARKS[status]
    return click.style(mark, fg=colour)
