"""``swarm backup`` and ``swarm restore``."""

from __future__ import annotations

import subprocess
import sys

import pytest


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


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("restore - --passphrase-file -", "cannot both be standard input"),
        ("client-cert create ci --out -", "cannot go to standard output"),
    ],
)
def test_a_standard_stream_is_refused_where_it_cannot_work(words, error, tmp_path) -> None:
    command = [sys.executable, "-m", "swarmctl.cli.main", "--host", "unix:///none", *words.split()]
    done = subprocess.run(
        command, input="", cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode > 0, error in done.stderr) == (True, True), done.stderr
    assert not any(tmp_path.iterdir())
