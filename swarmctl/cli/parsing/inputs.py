"""Parses ``--env`` and ``--env-file``."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from typing import Final

import click

from swarm.errors import InvalidArgumentError
from swarm.util.text import decode

MAX_ENV_FILE: Final = 1 << 20

_SURPRISES: Final = (
    (r"""^(["']).*\1$""", "its quotes"),
    (r"\s$", "the spaces at its end"),
    (r"\s#", "the text after '#'"),
)
"""Patterns for env file syntax that shells and Compose interpret but Docker takes literally."""


def variable(text: str) -> str:
    """Parse an ``--env`` argument of the form ``NAME=VALUE`` or ``NAME``.

    A bare name takes its value from our environment. If it is not set there, it is returned
    unchanged.

    Raises:
        click.BadParameter: the name is empty.
    """
    name, equals, _ = text.partition("=")
    if not name:
        raise click.BadParameter(f"{text!r} is not KEY=VALUE", param_hint="--env")
    if not equals and name in os.environ:
        return f"{name}={os.environ[name]}"
    return text


def environment(files: Iterable[str], variables: Iterable[str]) -> list[str]:
    """Merge ``--env-file`` and ``--env`` into ``NAME=VALUE`` strings. The last value wins."""
    entries: list[str] = []
    for file in files:
        entries.extend(env_file(file))
    entries.extend(map(variable, variables))
    by_name = {}
    for entry in entries:
        name, equals, _ = entry.partition("=")
        if equals:
            by_name[name] = entry
    return list(by_name.values())


def env_file(path: str) -> Iterator[str]:
    """Yield the variables in an env file. As in Docker, values keep quotes and trailing spaces.

    Raises:
        click.BadParameter: the file is unreadable or malformed. The message names the line, but
            never a value.
    """
    for number, raw in enumerate(re.split(r"\r\n|\r|\n", _read(path)), 1):
        line = raw.lstrip("\ufeff").lstrip()  # concatenated files have a byte order mark each
        if not line or line.startswith("#"):
            continue
        name = line.partition("=")[0] if "=" in line else line.rstrip()
        if not name or " " in name or not name.isprintable():
            raise _invalid(
                f"{path}:{number}: write NAME=VALUE, with no 'export' and no spaces before the '='"
            )
        for pattern, what in _SURPRISES:
            if re.search(pattern, line.partition("=")[2]):
                problem = f"{path}:{number}: the value of {name} includes {what}"
                click.echo(f"Warning: {problem}: edit the line unless you mean that", err=True)
        entry = line if "=" in line else variable(name)
        if "=" in entry:
            yield entry


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:  # noqa: PTH123
            data = file.read(MAX_ENV_FILE + 1)
    except OSError as error:
        raise _invalid(f"cannot read {path}: {error.strerror}") from error
    if len(data) > MAX_ENV_FILE:
        raise _invalid(f"{path} is larger than {MAX_ENV_FILE} bytes")
    try:
        return decode(data, path)
    except InvalidArgumentError as error:
        raise _invalid(str(error)) from error


def _invalid(message: str) -> click.BadParameter:
    return click.BadParameter(message, param_hint="--env-file")
