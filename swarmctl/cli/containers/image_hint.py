"""Warns about an image name given where ``swarm`` expects a program of the host.

This is never an error, because a program may be installed only on other nodes.
"""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

import click

from swarm.contract import CONTAINER_PATH
from swarmctl.cli.host_calls import call_host
from swarmctl.cli.parsing.options import GIVEN_OPTIONS
from swarmctl.cli.printing.output import print_warning

_REFERENCE: Final = re.compile(r"[a-z0-9][\w.:/@-]{0,400}", re.ASCII)


def looks_like_image(
    word: str,
    *,
    env: Iterable[str] = (),
    workdir: str = "/",
    mounts: Mapping[str, str] | None = None,
    host: str | None = None,
) -> bool:
    """Return whether ``word`` resembles an image reference and is no program on the daemon's host.

    Args:
        word: the first word of a container's command.
        env: the container's variables, as ``NAME=VALUE``.
        workdir: the container's working directory.
        mounts: maps the targets of its bind mounts to their sources.
        host: the daemon's address.
    """
    if _REFERENCE.fullmatch(word) is None:
        return False
    variables = {name: value for name, _, value in (entry.partition("=") for entry in env)}
    directories = [""] if "/" in word else variables.get("PATH", CONTAINER_PATH).split(":")
    in_container = (PurePosixPath(workdir, directory, word) for directory in directories)
    candidates = [word, *(_on_host(path, mounts or {}) for path in in_container)]
    return not call_host(host, "has_program", candidates=candidates)


def has_program(_host: str | None, *, candidates: Sequence[str]) -> bool:
    """Return whether one of some names and paths is a program on this host."""
    return any(map(shutil.which, candidates))


def _on_host(path: PurePosixPath, mounts: Mapping[str, str]) -> str:
    for target in sorted(mounts, key=len, reverse=True):
        if path.is_relative_to(target):
            return str(mounts[target] / path.relative_to(target))
    return str(path)


def warn_about_image(word: str, command: str, arguments: Sequence[str]) -> None:
    """Suggest ``command`` with the user's options and ``arguments``, to run the image ``word``."""
    context = click.get_current_context()
    options = shlex.join(context.meta.get(GIVEN_OPTIONS, ()))
    if any("=" in variable for variable in context.params["env"]):
        options = "[OPTIONS]"  # a value may be a password, and warnings end up in logs
    suggestion = " ".join(filter(None, (command, options, shlex.join(arguments))))
    print_warning(
        f"{word} looks like an image, but is taken as a program, which this host does not have."
        f" To run the image, use: {suggestion}"
    )
