"""The ``swarm service logs`` command."""

from __future__ import annotations

import contextlib
import functools
import struct
import sys
from collections.abc import Iterator
from typing import Any, BinaryIO, Final

import click

from swarm.docker.frames import ERROR_STREAM
from swarm.errors import NotFoundError, SwarmError
from swarm.util.durations import SECOND
from swarmctl.cli.api import Api, path
from swarmctl.cli.parsing.options import flag, option, parse_time, pass_api
from swarmctl.cli.printing.output import ID_LENGTH, harmless
from swarmctl.cli.views import hostname

_FRAME: Final = struct.Struct(">BxxxL")
"""Header of a log frame: stream number and payload length. See :mod:`swarm.docker.frames`."""

_STDERR: Final = 2
_TASK: Final = b"com.docker.swarm.task.id"
_NODE: Final = "com.docker.swarm.node.id"


@click.command()
@click.argument("name", metavar="SERVICE|TASK")
@flag("-f, --follow", "Follow log output")
@option("-n, --tail", "Number of lines to show from the end of the logs", default="all")
@option("--since", "Show logs since timestamp (2013-01-02T13:23:37Z) or relative (42m)")
@flag("-t, --timestamps", "Show timestamps")
@flag("--no-trunc", "Do not truncate output")
@flag("--raw", "Do not neatly format logs")
@pass_api
def logs(
    api: Api,
    name: str,
    follow: bool,
    tail: str,
    since: str,
    timestamps: bool,
    no_trunc: bool,
    raw: bool,
) -> None:
    """Fetch the logs of a service or task."""
    query = {
        "stdout": 1,
        "stderr": 1,
        "follow": int(follow),
        "tail": checked_tail(tail),
        "since": _since(since),
        "timestamps": int(timestamps),
        "details": int(not raw),
    }
    kind, source = _selected(api, name)
    task_spec = source["Spec"].get("TaskTemplate", source["Spec"])
    tty = task_spec.get("ContainerSpec", {}).get("TTY", False)
    id_length = None if no_trunc else ID_LENGTH
    prefixes = _Prefixes(api, id_length)
    with api.stream(path(kind, source["ID"], "logs", **query)) as response:
        for stream, line in log_lines(response, tty=tty):
            if stream == ERROR_STREAM:
                sys.stdout.flush()
                raise log_error(line)
            output = sys.stderr if stream == _STDERR else sys.stdout
            if stream == _STDERR:
                sys.stdout.flush()  # keeps the order of the two streams
            text = line if raw else prefixes.replace(line, timestamps=timestamps)
            if output.isatty():
                output.buffer.write(harmless(text))
            else:
                output.buffer.write(text)
            if follow or stream == _STDERR:
                output.flush()


def _selected(api: Api, name: str) -> tuple[str, Any]:
    """Look up a service or task. Return its collection (``services`` or ``tasks``) and JSON."""
    for kind in ("services", "tasks"):
        try:
            return kind, api.get(path(kind, name))
        except NotFoundError:
            continue
    raise NotFoundError(f"no such task or service: {name}")


def log_lines(answer: BinaryIO, *, tty: bool) -> Iterator[tuple[int, bytes]]:
    """Yield (stream number, text) for each log line. With a TTY, all lines count as stdout."""
    if tty:
        yield from ((1, line) for line in answer)
        return
    while True:
        head = answer.read(_FRAME.size)
        if len(head) != _FRAME.size:
            return
        stream, length = _FRAME.unpack(head)
        yield stream, answer.read(length)


def log_error(frame: bytes) -> SwarmError:
    """Return the error that a frame of the error stream describes."""
    text = frame.removeprefix(b"Error grabbing logs: ").removeprefix(b"warning: ")
    return SwarmError(text.decode(errors="replace").strip())


@functools.lru_cache(maxsize=1024)
def task_of(details: bytes) -> bytes:
    """Return the task's ID in the details of a log line."""
    return _ids(details)[_TASK.decode()].encode()


def _ids(details: bytes) -> dict[str, str]:
    pairs = (pair.partition("=") for pair in details.decode().split(","))
    return {key: value for key, _, value in pairs}


class _Prefixes:
    """Replaces the IDs at the start of each log line with the task and node names."""

    def __init__(self, api: Api, length: int | None) -> None:
        self._api = api
        self._length = length
        self._known: dict[bytes, bytes] = {}

    def replace(self, line: bytes, *, timestamps: bool) -> bytes:
        *moment, details, text = line.split(b" ", 1 + timestamps)
        if _TASK not in details:  # an error message from the server
            return line
        # With a terminal, the parts of a long line arrive together, each with the prefix.
        text = text.replace(b" ".join((*moment, details, b"")), b"")
        if details not in self._known:
            ids = _ids(details)
            self._known[details] = self._describe(ids[_TASK.decode()], ids[_NODE]).encode()
        return b" ".join((*moment, self._known[details] + text))

    def _describe(self, task_id: str, node_id: str) -> str:
        node = node_id
        name = task_id[: self._length]
        with contextlib.suppress(NotFoundError):
            node = hostname(self._api.get(path("nodes", node_id))) or node_id
        with contextlib.suppress(NotFoundError):
            task = self._api.get(path("tasks", task_id))
            slot = task.get("Slot") or 0
            name = f"{task['ServiceAnnotations']['Name']}.{slot}.{name}"
        return f"{name}@{node}    | "


def checked_tail(text: str) -> str:
    if text != "all" and not (text.isascii() and text.isdecimal()):
        raise click.BadParameter(f"{text!r} is not a number or 'all'", param_hint="--tail")
    return text


def _since(text: str) -> str:
    """Convert the value of ``--since`` to seconds since the epoch."""
    return unix_time(parse_time(text)) if text else "0"


def unix_time(nanoseconds: int) -> str:
    """Format a time for the query of a request for logs."""
    seconds, fraction = divmod(max(nanoseconds, 0), SECOND)
    return f"{seconds}.{fraction:09d}"
