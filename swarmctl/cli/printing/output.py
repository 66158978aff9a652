"""Prints lists and objects as tables, JSON or with a template, as docker does."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, Self

from swarm.docker.times import rfc3339 as rfc3339  # noqa: PLC0414
from swarm.util.durations import SECOND
from swarmctl.text import printable as printable  # noqa: PLC0414

Row = Mapping[str, Any]
FilterTest = Callable[[str], bool]

ID_LENGTH: Final = 12
COLUMN_GAP: Final = 3
_NOT_IN_HEADINGS: Final = ("json", "split", "join", "title", "lower", "upper", "truncate")

_CONTROL: Final = rb"\x1b(?!\[[\d;]*m)|[\x00-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f\x7f]|\xc2[\x80-\x9f]"
"""Pattern for control characters in UTF-8, other than tabs, line breaks and colour codes."""


def columns(*names: str, **headings: str) -> dict[str, str]:
    """Map field names to column headings. The default heading is the name in upper case."""
    return {name: headings.get(name, _heading(name)) for name in names}


def print_list(
    rows: Sequence[Row], columns: Mapping[str, str], *, form: str, quiet: str = ""
) -> None:
    """Print rows as a table, as JSON lines or with a Go template.

    Args:
        rows: mappings of field names to values.
        columns: field names and headings of the default table.
        form: ``table``, ``json``, ``table TEMPLATE`` or a template.
        quiet: in the default format, print only this field.
    """
    if quiet and form in {"", "table"}:
        for row in rows:
            print(row[quiet])
    elif form == "json":
        for row in rows:
            print(json.dumps(row, separators=(",", ":"), sort_keys=True))
    elif form in {"", "table"}:
        table = [list(columns.values())]
        for row in rows:
            table.append([_cell(row[name]) for name in columns])
        _print_table(table)
    else:
        _print_with_template(rows, columns, form)


def _print_with_template(rows: Sequence[Row], columns: Mapping[str, str], form: str) -> None:
    from swarm.docker import template  # slow to import

    pattern = form.replace("\\t", "\t").replace("\\n", "\n")
    if not is_table(form):
        for row in rows:
            _echo(_render(pattern, _Listed(row)))
        return
    pattern = pattern.removeprefix("table").strip(" ")
    heading = {name: columns.get(name, _heading(name)) for name in template.fields(pattern)}
    unchanged = dict.fromkeys(_NOT_IN_HEADINGS, lambda text, *_: text)
    texts = [
        template.render(pattern, {**heading, "Label": _label_heading}, functions=unchanged),
        *(_render(pattern, _Listed(row)) for row in rows),
    ]
    _print_table([text.split("\t") for text in texts])


def is_table(form: str) -> bool:
    return form.startswith("table")


class Labels(str):
    """Labels formatted as ``a=1,b=2``. Templates can look up a single one with ``.Label "a"``."""

    __slots__ = ("by_key",)
    by_key: Mapping[str, str]

    def __new__(cls, labels: Mapping[str, str]) -> Self:
        self = super().__new__(cls, ",".join(f"{k}={v}" for k, v in sorted(labels.items())))
        self.by_key = labels
        return self


class _Listed(dict[str, Any]):
    """A row that also provides the ``.Label`` function to templates."""

    def __missing__(self, key: str) -> Callable[[str], str]:
        labels = self.get("Labels")
        if key != "Label" or not isinstance(labels, Labels):
            raise KeyError(key)
        return lambda name: labels.by_key.get(name, "")


def _label_heading(key: str) -> str:
    return re.sub("[-_]", " ", key.rpartition(".")[2])


def print_objects(objects: Sequence[Row], *, form: str, kind: str = "") -> None:
    """Print objects as a JSON array, or render each one with a template.

    For Docker API objects, ``kind`` names the Go type that the template sees.
    """
    if form in {"", "json"}:
        indent = None if form else 4
        print(json.dumps(list(objects), indent=indent))
        return
    if kind:
        from swarmctl.cli.printing.go_types import typed

        objects = [typed(kind, item) for item in objects]
    for item in objects:
        _echo(_render(form, item))


def _render(pattern: str, value: Row) -> str:
    from swarm.docker import template

    return template.render(pattern, value)


def print_properties(properties: Iterable[tuple[str, str]]) -> None:
    """Print aligned ``name: value`` lines, skipping empty values."""
    shown = [(f"{name}:", value) for name, value in properties if value]
    width = max(len(name) for name, _ in shown) + 1
    for name, value in shown:
        text = "\n".join(map(printable, value.split("\n")))
        print(f"{name:<{width}}{text}")


def harmless(data: bytes) -> bytes:
    """Replace the terminal control codes in untrusted output with ``?``, except for colours."""
    return re.sub(_CONTROL, b"?", data)


def print_error(text: str) -> None:
    """Print an error to stderr, sanitising it because it may quote another node."""
    print(harmless(f"Error: {text}".encode()).decode(), file=sys.stderr)


def print_warning(text: str) -> None:
    print(f"Warning: {printable(text)}", file=sys.stderr)


def _echo(text: str) -> None:
    """Print a string, neutralising control codes if stdout is a terminal."""
    text = text.encode(errors="replace").decode()  # a template may cut a character in two
    if sys.stdout.isatty():
        print(harmless(text.encode()).decode())
    else:
        print(text)


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return str(value)


def _heading(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=TLS)", " ", name).upper()


def _print_table(rows: Iterable[Iterable[str]]) -> None:
    lines = [list(map(printable, row)) for row in rows]
    count = max(len(line) for line in lines)
    widths = []
    for column in range(count):
        lengths = [len(line[column]) for line in lines if column < len(line)]
        widths.append(max(lengths))
    for line in lines:
        cells = [text.ljust(widths[i] + COLUMN_GAP) for i, text in enumerate(line[:-1])]
        print("".join([*cells, line[-1]]).rstrip())


def timestamp(text: str) -> int:
    """Parse an RFC 3339 time into nanoseconds since the epoch, with microsecond precision."""
    since_epoch = datetime.fromisoformat(text) - datetime.fromtimestamp(0, UTC)
    return since_epoch // timedelta(microseconds=1) * 1000


def ago(seconds: float) -> str:
    """Return a duration as docker does: ``About a minute``, ``3 hours``."""
    if seconds < 1:
        return "Less than a second"
    if seconds < 2:
        return "1 second"
    if seconds < 60:
        return f"{int(seconds)} seconds"
    minutes = int(seconds // 60)
    if minutes < 2:
        return "About a minute"
    if minutes < 60:
        return f"{minutes} minutes"
    hours = round(seconds / 3600)
    if hours < 2:
        return "About an hour"
    if hours < 48:
        return f"{hours} hours"
    days = hours // 24
    if days < 14:
        return f"{days} days"
    if days < 60:
        return f"{days // 7} weeks"
    return f"{days // 30} months" if days < 730 else f"{days // 365} years"


def since(nanoseconds: int) -> str:
    """Format the time elapsed since a timestamp in Docker's style, such as ``3 hours``."""
    return ago(max(0.0, time.time() - nanoseconds / SECOND))


def show_ports(ports: Iterable[Row], mode: str) -> str:
    """Format a service's ``ingress`` or ``host`` ports in Docker's style: ``*:8080->80/tcp``.

    Consecutive ports are shown as ranges. A port with ``Addresses`` has these in place of the
    asterisk.
    """
    by_address: dict[str, list[Row]] = {}
    for port in ports:
        if port["PublishMode"] != mode:
            continue
        for address in _addresses(port):
            by_address.setdefault(address, []).append(port)
    entries = []
    for address in sorted(by_address):
        for protocol, numbers, targets in _ranges(by_address[address]):
            entries.append(f"{address}:{_range(numbers)}->{_range(targets)}/{protocol}")
    return ", ".join(entries)


def show_task_ports(ports: Iterable[Row]) -> str:
    """Format the host ports of a task. As in Docker, they are not merged into ranges."""
    entries = []
    for port in ports:
        mapping = f"{port.get('PublishedPort', 0)}->{port.get('TargetPort', 0)}/{port['Protocol']}"
        entries += [f"{address}:{mapping}" for address in _addresses(port)]
    return ",".join(entries)


def _addresses(port: Row) -> list[str]:
    addresses = []
    for address in port.get("Addresses", ["*"]):
        if ":" in address:
            addresses.append(f"[{address}]")
        else:
            addresses.append(address)
    return addresses


def _ranges(ports: Iterable[Row]) -> Iterator[tuple[str, list[int], list[int]]]:
    """Group consecutive published ports whose target ports are consecutive or identical."""
    groups: list[tuple[str, list[int], list[int]]] = []
    for protocol, published, target in sorted(
        (port["Protocol"], port.get("PublishedPort", 0), port.get("TargetPort", 0))
        for port in ports
    ):
        last, numbers, targets = groups[-1] if groups else ("", [0], [0])
        steps = {0, 1} if targets[0] == targets[-1] else {1}
        if last == protocol and published - numbers[-1] <= 1 and target - targets[-1] in steps:
            numbers.append(published)
            targets.append(target)
        else:
            groups.append((protocol, [published], [target]))
    return iter(groups)


def _range(numbers: Sequence[int]) -> str:
    return f"{numbers[0]}" if numbers[0] == numbers[-1] else f"{numbers[0]}-{numbers[-1]}"


def short_image(image: str) -> str:
    """Strip the digest and default registry from a tagged image, as Docker does in lists."""
    name = image.partition("@")[0]
    if name.startswith("/") or ":" not in name.rpartition("/")[2]:
        return image
    return re.sub(r"^(?:(?:index\.)?docker\.io/)?(?:library/(?!.*/))?", "", name)


def matches(filters: Mapping[str, Sequence[str]], tests: Mapping[str, FilterTest]) -> bool:
    """Return whether an object passes all filters, given a test function for each filter name.

    If a filter has several values, one must match. For label filters, all must match.
    """
    for name, values in filters.items():
        results = map(tests[name], values)
        passes = all(results) if "label" in name else any(results)
        if not passes:
            return False
    return True


def has_label(labels: Mapping[str, str]) -> FilterTest:
    """Return a function that tests ``labels`` against a ``KEY`` or ``KEY=VALUE`` filter."""

    def test(text: str) -> bool:
        key, separator, value = text.partition("=")
        return key in labels and (not separator or labels[key] == value)

    return test


class ListOptions(NamedTuple):
    """The options of a command that prints a list."""

    filters: Mapping[str, list[str]] = {}
    form: str = "table"
    no_trunc: bool = False
    quiet: bool = False

    @property
    def is_table(self) -> bool:
        return self.form == "table" and not self.quiet

    def id(self, text: str) -> str:
        """Return an id, shortened unless ``--no-trunc`` was given."""
        return text if self.no_trunc else text[:ID_LENGTH]

    def print(self, rows: Sequence[Row], columns: Mapping[str, str], *, key: str = "ID") -> None:
        """Print the rows, or only their ``key`` field if ``--quiet`` was given."""
        only_field = key if self.quiet else ""
        print_list(rows, columns, form=self.form, quiet=only_field)
