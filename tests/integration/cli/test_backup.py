"""``swarm backup`` and ``swarm restore``."""

from __future__ import annotations

import subprocess
import sys


def test_without_a_terminal_the_passphrase_must_be_in_a_file() -> None:
    """It would be shown, and a cron job would get a confusing message."""
    command = [sys.executable, "-m", "swarmctl.cli.main", "--host", "unix:///none", "backup", "x"]
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        start_new_session=True,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert (
        done.stderr
        == "Error: there is no terminal to ask for the passphrase: use --passphrase-file\n"
    )
