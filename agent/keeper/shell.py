"""Starts the keeper process, which is only a shell for as long as the daemon runs."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Final

from swarm.contract import KEEPER_NAME

LOG_FILE: Final = "keeper.log"
"""Name of the keeper's log in the run directory, if it cannot share the daemon's."""

_ENTRY_POINT: Final = Path(__file__).parents[1] / "keeper_main.py"

_WAIT: Final = 'printf %s "$0" 2>/dev/null >/proc/$$/comm; read -r _'
"""Shell commands that set the process's name, and wait for the end of its standard input."""

# Compatibility with 0.7 and earlier: after a downgrade, the entry point has its old name.
_RUN_COMMAND: Final = """
[ -e "$1" ] && shift && exec "$@"
python=$2; shift 7; exec "$python" -X "$0" -P -m agent.dns_standby "$@"
"""
"""Shell commands that take the entry point's path, followed by the command that runs it."""


def is_downgraded() -> bool:
    """Return whether an older release, whose keeper takes no stop orders, is now installed."""
    return not _ENTRY_POINT.exists()


def start_keeper(run_dir: Path, descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start a shell that holds descriptors, and runs :mod:`agent.keeper_main` once we exit."""
    # Python ignores an unknown -X option, which keeps the keeper's name in its command line.
    python = (sys.executable, "-X", KEEPER_NAME, "-P", "-m", "agent.keeper_main")
    arguments = (_ENTRY_POINT, *python, run_dir, os.getpid(), *descriptors)
    return start_shell(_RUN_COMMAND, list(map(str, arguments)), run_dir, descriptors)


def start_shell(
    script: str, arguments: Sequence[str], run_dir: Path, descriptors: Sequence[int]
) -> subprocess.Popen[bytes]:
    """Start a shell that holds descriptors, and runs ``script`` when its standard input ends."""
    with _log_stream(run_dir) as log_stream:
        return subprocess.Popen(
            ["/bin/sh", "-c", f"{_WAIT}\n{script}", KEEPER_NAME, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=log_stream,
            pass_fds=descriptors,
            cwd="/",
            start_new_session=True,
        )


@contextlib.contextmanager
def _log_stream(run_dir: Path) -> Iterator[IO[bytes] | None]:
    """Open the keeper's log. None stands for the daemon's own standard error.

    The keeper shares only a file or the journal. The reader of a pipe would never see its end.
    """
    status = os.fstat(2)
    is_journal = os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    if is_journal or stat.S_ISREG(status.st_mode):
        yield None
    else:
        with (run_dir / LOG_FILE).open("ab") as file:
            yield file
