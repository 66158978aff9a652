"""Writes binary output to the place that the user has named: a file, a link, a pipe or ``-``."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import click

from swarm.errors import HostError, InvalidArgumentError

_MAX_LINKS: Final = 40
"""Maximum length of a chain of symbolic links, as in Linux."""

_STDOUT: Final = 1


@dataclass(frozen=True, slots=True)
class OutputFile:
    """The destination of a command's binary output.

    Attributes:
        name: what messages call it.
        descriptor: set for all but regular files that are given by name, which are replaced
            atomically.
    """

    name: str
    descriptor: int | None = None

    @property
    def is_stdout(self) -> bool:
        """Whether text on standard output would end up in it."""
        return self.descriptor is not None and os.path.sameopenfile(self.descriptor, _STDOUT)

    def write(self, content: bytes) -> None:
        """Write all of ``content`` durably, or raise HostError, also if a reader has gone."""
        from swarm.util.files import replace_file

        if self.descriptor is None:
            replace_file(Path(self.name).resolve(), content, durable=True)
            return
        with _writing(self.name), os.fdopen(self.descriptor, "wb", closefd=False) as stream:
            stream.write(content)
            stream.flush()
            if stat.S_ISREG(os.fstat(self.descriptor).st_mode):
                os.fsync(self.descriptor)


def open_output(name: str) -> OutputFile:
    """Return the destination with this name. A named pipe makes this wait for its reader.

    Raises:
        HostError: it cannot be opened.
        InvalidArgumentError: it is a terminal.
    """
    with _writing(name):
        if name == "-":
            name, descriptor = "standard output", _STDOUT
            if sys.stdout is None:
                raise HostError("standard output is closed")
        elif (inherited := _descriptor_at(Path(name))) is not None:
            descriptor = os.dup(inherited)
        elif _is_special(Path(name)):
            descriptor = os.open(name, os.O_WRONLY | os.O_NOCTTY)
        else:
            return OutputFile(name)
    if os.isatty(descriptor):
        raise InvalidArgumentError(f"{name} is a terminal: redirect it, or name a file")
    return OutputFile(name, descriptor)


def _descriptor_at(path: Path) -> int | None:
    """Return the descriptor that a path such as ``/dev/stdout`` or ``/dev/fd/63`` stands for.

    Opening that path would fail for a socket, and would ignore a file's offset.
    """
    own = os.path.realpath("/dev/fd")
    for _ in range(_MAX_LINKS):
        if os.path.realpath(path.parent) == own:
            path.lstat()  # fails unless it is open
            return int(path.name)
        if not path.is_symlink():
            break
        path = path.parent / path.readlink()
    return None


def _is_special(path: Path) -> bool:
    """Return whether a path leads to a pipe or a device.

    The kernel follows the links here, so it refuses another user's link in ``/tmp``.
    """
    try:
        return not stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError:
        return False


@contextlib.contextmanager
def _writing(name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise HostError(f"cannot write {name}: {error.strerror}") from error


class _OutputFileType(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        name = os.fsdecode(super().convert(value, param, ctx))
        is_completing = ctx is not None and ctx.resilient_parsing
        return OutputFile(name) if is_completing else open_output(name)


OUTPUT_FILE: Final = _OutputFileType(dir_okay=False, readable=False, allow_dash=True)
"""The type of a parameter whose value is an :class:`OutputFile`."""
