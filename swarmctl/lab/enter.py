"""Runs a command in the namespaces of a lab host.

Usage: ``python -m swarmctl.lab.enter NETNS UTS -- COMMAND ...``
"""

from __future__ import annotations

import os
import sys

from swarm.linux import libc


def enter(netns: str, uts: str) -> None:
    """Move this process, which must have a single thread, into the namespaces of a host."""
    for path, kind in ((netns, libc.CLONE_NEWNET), (uts, libc.CLONE_NEWUTS)):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            libc.setns(descriptor, kind)
        finally:
            os.close(descriptor)


def execute(netns: str, uts: str, argv: list[str], environment: dict[str, str]) -> int:
    """Exec a command in a host's namespaces. On failure, return a shell-style exit code."""
    try:
        enter(netns, uts)
    except OSError as error:
        print(f"cannot enter the namespaces of the host: {error}", file=sys.stderr)  # noqa: T201
        return 125
    try:
        os.execvpe(argv[0], argv, environment)  # noqa: S606
    except FileNotFoundError:
        print(f"{argv[0]}: command not found", file=sys.stderr)  # noqa: T201
        return 127
    except OSError as error:
        print(f"{argv[0]}: {error.strerror}", file=sys.stderr)  # noqa: T201
        return 126


if __name__ == "__main__":
    sys.exit(execute(sys.argv[1], sys.argv[2], sys.argv[4:], dict(os.environ)))
