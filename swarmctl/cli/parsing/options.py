"""Shared option decorators, and parameter types such as durations and sizes."""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from swarm.errors import InvalidArgumentError
from swarm.util.durations import parse_duration
from swarm.util.sizes import parse_size
from swarmctl.cli.api import Api
from swarmctl.cli.printing.output import ListOptions

FORMAT_HELP: Final = (
    "Format output as 'table', 'json', 'table TEMPLATE' or with a Go template;"
    " 'json' shows the fields"
)

BOOLEANS: Final = {"true": True, "t": True, "1": True, "false": False, "f": False, "0": False}
"""The Boolean literals that Go accepts, in lower case."""
TURNED_OFF: Final = "swarm.turned_off"
"""Key in click's ``Context.meta``: the parameters that were given as ``--NAME=false``."""
GIVEN_OPTIONS: Final = "swarm.given_options"
"""Key in click's ``Context.meta``: the command's options and their values, as words."""

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])
_DECIMAL: Final = re.compile(r"\d{1,6}(?:\.\d*)?|\.\d+", re.ASCII)


def option(names: str, help_text: str, **settings: Any) -> Callable[[FunctionT], FunctionT]:
    """Declare a click option with comma-separated ``names``. Untyped options default to "".

    Unless there is a ``metavar``, the help names a string after the option's last word, and a
    number ``NUMBER``.
    """
    if settings.keys().isdisjoint({"type", "default", "multiple", "is_flag"}):
        settings["default"] = ""
    if settings.get("default") == "":
        settings["show_default"] = False
    declarations = names.split(", ")
    if not settings.get("metavar"):
        kind = click.types.convert_type(settings.get("type"), settings.get("default"))
        settings["metavar"] = _metavar(declarations, kind)
    return click.option(*declarations, help=help_text, **settings)


def _metavar(declarations: Sequence[str], kind: object) -> str | None:
    if isinstance(kind, click.types.IntParamType | click.types.FloatParamType):
        return "NUMBER"
    if kind is click.STRING:
        long_name = next(name for name in declarations if name.startswith("--"))
        return long_name.rpartition("-")[2].upper()
    return None


def repeatable(
    names: str, help_text: str, metavar: str | None = None, **settings: Any
) -> Callable[[FunctionT], FunctionT]:
    """Declare an option that can be given several times."""
    return option(names, help_text, multiple=True, metavar=metavar, **settings)


def flag(names: str, help_text: str, **settings: Any) -> Callable[[FunctionT], FunctionT]:
    return option(names, help_text, is_flag=True, **settings)


def is_given(name: str) -> bool:
    """Return whether the user gave the running command's parameter ``name``."""
    source = click.get_current_context().get_parameter_source(name)
    return source is not click.core.ParameterSource.DEFAULT


def switch(names: str, help_text: str) -> Callable[[FunctionT], FunctionT]:
    """Declare a three-state flag: True if given, False for ``--NAME=false``, None if absent."""

    def to_three_states(ctx: click.Context, param: click.Parameter, is_set: bool) -> bool | None:
        if is_set:
            return True
        return False if is_turned_off(ctx, param) else None

    return flag(names, help_text, callback=to_three_states)


def is_turned_off(ctx: click.Context, param: click.Parameter) -> bool:
    """Return whether a flag was given as ``--NAME=false``, as recorded by its command group."""
    return param in ctx.meta.get(TURNED_OFF, ())


def add_options(
    options: Iterable[Callable[[FunctionT], FunctionT]],
) -> Callable[[FunctionT], FunctionT]:
    def decorate(command: FunctionT) -> FunctionT:
        for add in options:
            command = add(command)
        return command

    return decorate


def _without_dashes(
    ctx: click.Context, param: click.Parameter, value: tuple[str, ...]
) -> tuple[str, ...]:
    command = value[1:] if value[:1] == ("--",) else value
    if not command:
        raise click.MissingParameter(ctx=ctx, param=param)
    return command


command_argument = click.argument(
    "argv",
    metavar="[--] COMMAND [ARG...]",
    nargs=-1,
    required=True,
    type=click.UNPROCESSED,
    callback=_without_dashes,
)
format_option = option(
    "-f, --format, form", "Format output as 'json' or with a Go template", default=""
)


def pass_client(command: Callable[..., Any]) -> Callable[..., Any]:
    """Pass a :class:`swarm.client.Client` of the daemon as the command's first argument."""

    @click.pass_obj
    @functools.wraps(command)
    def call(host: str | None, /, *args: Any, **flags: Any) -> Any:
        from swarm.client import connect  # loads gRPC

        with connect(host) as client:
            return command(client, *args, **flags)

    return call


def pass_api(command: Callable[..., Any]) -> Callable[..., Any]:
    """Pass the :class:`swarmctl.cli.api.Api` of the daemon as the command's first argument."""

    @click.pass_obj
    @functools.wraps(command)
    def call(host: str | None, /, *args: Any, **flags: Any) -> Any:
        return command(Api(host), *args, **flags)

    return call


class _Duration(click.ParamType[int]):
    name = "duration"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        if isinstance(value, int):
            return value
        try:
            duration = parse_duration(str(value).strip())
        except InvalidArgumentError as error:
            self.fail(str(error), param, ctx)
        if duration < 0:
            self.fail(f"the duration {value} must not be negative", param, ctx)
        return duration


DURATION: Final = _Duration()
"""Parameter type that converts a Go duration, such as ``1m30s``, to nanoseconds."""


class _Size(click.ParamType[int]):
    name = "bytes"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        try:
            return parse_size(str(value).strip())
        except InvalidArgumentError as error:
            self.fail(str(error), param, ctx)


SIZE: Final = _Size()
"""Parameter type that converts a size, such as ``512m`` or ``1.5g``, to bytes."""


class _Cpus(click.ParamType[int]):
    name = "decimal"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        if not _DECIMAL.fullmatch(str(value)):
            self.fail(f"{value!r} is not a number of CPUs such as 0.5", param, ctx)
        return round(float(str(value)) * 10**9)


CPUS: Final = _Cpus()
"""Parameter type that converts a CPU count, such as ``0.5``, to billionths of a CPU."""


class _Count(click.ParamType[int]):
    name = "number"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        if not re.fullmatch(r"\+?[0-9]{1,18}", str(value).strip()):
            self.fail(f"{value!r} is not a non-negative integer", param, ctx)
        return int(str(value))


class _Directory(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "-":
            self.fail("several files cannot go to standard output: name a directory", param, ctx)
        return super().convert(value, param, ctx)


COUNT: Final = _Count()
DIRECTORY: Final = _Directory(file_okay=False, path_type=Path)
AVAILABILITY: Final = click.Choice(["active", "pause", "drain"])


class _KeyValue(click.ParamType[tuple[str, str]]):
    name = "key=value"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str]:
        key, _, text = str(value).partition("=")
        if not key:
            self.fail(f"{value!r} has no key before the '='", param, ctx)
        return key, text


KEY_VALUE: Final = _KeyValue()
"""Parameter type that splits ``KEY=VALUE`` into a pair. A bare ``KEY`` has an empty value."""


def csv_fields(text: str) -> list[tuple[str, str]]:
    """Split ``KEY=VALUE,KEY,"KEY=A,B"`` into pairs, with the keys in lower case."""
    import csv

    try:
        fields = [field.partition("=") for field in next(csv.reader([text]))]
    except csv.Error as error:
        raise click.BadParameter(f"{text!r} is not a comma-separated list") from error
    return [(key.strip().lower(), value) for key, _, value in fields]


def put(target: dict[str, Any], keys: Sequence[str], value: object) -> None:
    """Set a value in nested dicts, creating those that are missing."""
    for key in keys[:-1]:
        target[key] = target.get(key) or {}
        target = target[key]
    target[keys[-1]] = value


def parse_time(text: str) -> int:
    """Parse a point in time into nanoseconds since the epoch.

    It may be a Unix time, an ISO 8601 time (local unless it has a zone), or a duration before now.
    """
    from datetime import datetime

    if match := re.fullmatch(r"(\d{1,12})(?:\.(\d{1,9}))?", text, re.ASCII):
        seconds, fraction = match.groups(default="")
        return int(seconds + fraction.ljust(9, "0"))
    try:
        return round(datetime.fromisoformat(text).timestamp() * 10**6) * 1000
    except ValueError:
        return time.time_ns() - DURATION.convert(text, None, None)


# Lists


def parse_filters(texts: Iterable[str], *, known: Iterable[str]) -> dict[str, list[str]]:
    """Parse the values of ``--filter NAME=VALUE``."""
    result: dict[str, list[str]] = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator:
            raise click.BadParameter(
                f"{text!r} is not of the form name=value", param_hint="--filter"
            )
        if name not in known:
            raise click.BadParameter(
                f"invalid filter {name!r}; use one of: {', '.join(sorted(known))}",
                param_hint="--filter",
            )
        result.setdefault(name, []).append(value)
    return result


def list_options(
    *filters: str, no_trunc: bool = False, quiet: str = "Only display IDs"
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add ``--format``, ``--quiet``, ``--no-trunc`` and ``--filter`` to a list command.

    The command receives them in a single ``options`` argument.
    """

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(command)
        def call(*args: Any, **flags: Any) -> Any:
            options = ListOptions(
                filters=parse_filters(flags.pop("filter", ()), known=filters),
                form=flags.pop("form"),
                no_trunc=flags.pop("no_trunc", False),
                quiet=flags.pop("quiet", False),
            )
            return command(*args, options=options, **flags)

        if quiet:
            call = flag("-q, --quiet", quiet)(call)
        if no_trunc:
            call = flag("--no-trunc", "Don't truncate output")(call)
        call = option("--format, form", FORMAT_HELP, default="table")(call)
        if filters:
            text = f"Filter output based on conditions provided: {', '.join(filters)}"
            call = repeatable("-f, --filter", text, "NAME=VALUE")(call)
        return call

    return decorate
