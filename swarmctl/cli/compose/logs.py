"""``swarm compose logs``."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

import click

from swarm.contract import STACK_LABEL
from swarm.errors import NotFoundError, SwarmError, UnavailableError
from swarmctl.cli.api import Api, path
from swarmctl.cli.compose.group import project_option, selected_project, services_argument
from swarmctl.cli.compose.log_reader import LogReader
from swarmctl.cli.compose.merging import Line
from swarmctl.cli.compose.project import project_services, select_services
from swarmctl.cli.compose.tasks import Replica, replicas_of
from swarmctl.cli.parsing.options import flag, option, parse_time
from swarmctl.cli.printing.output import ID_LENGTH, harmless, print_warning, printable
from swarmctl.cli.services.logs import checked_tail

_COLOURS: Final = ("36", "33", "32", "35", "34", "36;1", "33;1", "32;1", "35;1", "34;1")
_RESET: Final = b"\x1b[0m"


@click.command()
@services_argument
@project_option
@flag("-f, --follow", "Follow the logs, also those of new tasks and services")
@option("--index", "Only show this replica of one service", type=click.IntRange(min=1))
@flag("--no-color", "Do not colour the prefixes")
@flag("--no-log-prefix", "Do not print the replica's name before each line")
@option("--since", "Show logs since timestamp (2013-01-02T13:23:37Z) or relative (42m)")
@option("--until", "Show logs before timestamp (2013-01-02T13:23:37Z) or relative (42m)")
@option("-n, --tail", "Number of lines to show from the end of each task's log", default="all")
@flag("-t, --timestamps", "Show timestamps")
@click.pass_context
def logs(ctx: click.Context, /, services: Sequence[str], project_name: str, **flags: Any) -> None:
    """Show the logs of a project's tasks on all nodes, in the order of time."""
    if flags["index"] and len(services) != 1:
        raise click.UsageError("--index needs exactly one service", ctx)
    api = Api(ctx.obj)
    reader = LogReader(
        api,
        tail=checked_tail(flags["tail"]),
        since=parse_time(flags["since"] or "0"),
        until=parse_time(flags["until"]) if flags["until"] else None,
    )
    sources = _Sources(api, selected_project(ctx, project_name), services)
    if not sources.ids:
        print_warning(f"project {sources.project} is not deployed, so it has no logs")
        return
    reader.start(sources.ids)
    sources.read_tasks()
    if flags["index"] and all(item.index != flags["index"] for item in sources.replicas.values()):
        raise NotFoundError(f"service {services[0]} has no replica {flags['index']}")
    printer = _Printer(sources, flags, has_colour=not flags["no_color"] and _wants_colour(ctx))
    try:
        for lines in reader.past(waits=not flags["follow"]):
            printer.print(lines)
    except SwarmError as error:
        if not flags["follow"]:
            raise
        print_warning(str(error))
    if flags["follow"]:
        for lines in reader.follow(sources.current_ids):
            printer.print(lines)


def _wants_colour(ctx: click.Context) -> bool:
    choice = (ctx.parent and ctx.parent.params["ansi"]) or "auto"
    is_possible = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    return choice == "always" or (choice == "auto" and is_possible)


class _Sources:
    """The selected services of a project, and all tasks that they have been seen with."""

    def __init__(self, api: Api, project: str, names: Sequence[str]) -> None:
        self._api = api
        self.project = project
        self._services = select_services(project_services(api, project), names)
        self._keys = set(self._services) if names else None
        self.ids = [service["ID"] for service in self._services.values()]
        self.replicas: dict[str, Replica] = {}

    def current_ids(self) -> list[str]:
        """Return the IDs of the services that exist now, or of the last known ones."""
        with contextlib.suppress(UnavailableError):
            services = project_services(self._api, self.project)
            keys = services.keys() & (self._keys or services)
            self._services |= {key: services[key] for key in keys}
            self.ids = [services[key]["ID"] for key in keys]
        return self.ids

    def read_tasks(self) -> None:
        filters = {"label": [f"{STACK_LABEL}={self.project}"]}
        tasks, nodes = self._api.get(path("tasks", filters=filters), "/nodes")
        for replica in replicas_of(self._services, tasks, nodes):
            self.replicas[replica.task["ID"]] = replica

    def find(self, task_id: str) -> Replica | None:
        if task_id not in self.replicas:
            with contextlib.suppress(UnavailableError):
                self.read_tasks()
        return self.replicas.get(task_id)


class _Printer:
    """Prints log lines as Compose does: all to stdout, each with its replica's name."""

    def __init__(self, sources: _Sources, flags: dict[str, Any], *, has_colour: bool) -> None:
        self._sources = sources
        self._flags = flags
        self._has_colour = has_colour
        self._is_terminal = sys.stdout.isatty()
        self._names: dict[bytes, str | None] = {}
        self._prefixes: dict[str, bytes] = {}
        self._add_names(self._name(task_id) or "" for task_id in sources.replicas)

    def print(self, lines: Iterable[Line]) -> None:
        output = sys.stdout.buffer
        for line in lines:
            if line.task_id not in self._names:
                self._names[line.task_id] = self._name(line.task_id.decode())
            if (name := self._names[line.task_id]) is None:
                continue
            if name not in self._prefixes:
                self._add_names([name])
            prefix = self._prefixes[name]
            if self._flags["timestamps"]:
                prefix += line.time + b" "
            for text in line.text.removesuffix(b"\n").split(b"\n"):
                output.write(prefix + (_as_text(text) if self._is_terminal else text) + b"\n")
        output.flush()

    def _name(self, task_id: str) -> str | None:
        """Return the name of a task's replica, or None if another replica was asked for."""
        replica = self._sources.find(task_id)
        index = self._flags["index"]
        if index and (replica is None or replica.index != index):
            return None
        return printable(replica.name if replica else task_id[:ID_LENGTH])

    def _add_names(self, added: Iterable[str]) -> None:
        names = dict.fromkeys(filter(None, [*self._prefixes, *added]))
        width = max(map(len, names), default=0)
        for number, name in enumerate(names):
            prefix = f"{name:<{width}}  | "
            if self._has_colour:
                prefix = f"\x1b[{_COLOURS[number % len(_COLOURS)]}m{prefix}\x1b[0m"
            self._prefixes[name] = b"" if self._flags["no_log_prefix"] else prefix.encode()


def _as_text(text: bytes) -> bytes:
    """Keep a line from overwriting its prefix, and its colours from reaching the next line."""
    text = harmless(text.removesuffix(b"\r")).replace(b"\r", b"?")
    return text + _RESET if b"\x1b" in text else text
