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

_SCRIPT: Final = 'printf %s "$0" 2>/dev/null >/proc/$$/comm; read -r _; exec "$@"'
"""Names the shell's process, waits for the end of its standard input, and runs its arguments."""


def start_keeper(run_dir: Path, descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start a shell that holds descriptors, and runs :mod:`agent.keeper_main` once we exit."""
    # Python ignores an unknown -X option, which keeps the keeper's name in its command line.
    python = (sys.executable, "-X", KEEPER_NAME, "-P", "-m", "agent.keeper_main")
    arguments = map(str, (run_dir, os.getpid(), *descriptors))
    with _log_stream(run_dir) as log_stream:
        return subprocess.Popen(
            ["/bin/sh", "-c", _SCRIPT, KEEPER_NAME, *python, *arguments],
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
