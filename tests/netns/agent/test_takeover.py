"""A restarted agent serves first, and takes over the rest of its host afterwards."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.netns, pytest.mark.long]

MORE_SEEDS = [pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 10)]


def play(*arguments):
    command = [sys.executable, "-m", "support.namespaces.restarts", *map(str, arguments)]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


def test_the_first_request_waits_for_no_other_network_or_container(tmp_path):
    play(tmp_path, "first-request")


@pytest.mark.parametrize("seed", [0, *MORE_SEEDS])
def test_changes_and_kills_during_the_takeover_end_like_a_full_one(tmp_path, seed):
    play(tmp_path, "random", seed)
