"""A short run of the endurance test, before a release.

``make endure`` runs it for longer, and with other seeds.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.release]

PROJECT = Path(__file__).parents[2]


def test_operations_under_random_faults(tmp_path: Path) -> None:
    # With setting up and removing, this takes about six minutes.
    command = [sys.executable, "-m", "tests.endurance", "--minutes=2.4", f"--logs={tmp_path}"]
    with subprocess.Popen(
        command, cwd=PROJECT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as run:
        try:
            output, _ = run.communicate()
        finally:
            run.terminate()  # not SIGKILL, so that it removes its lab
    assert run.returncode == 0, output[-8000:]
    strict = "etcd writes in rounds that must fail none"
    for counter in ("operations", "faults", "requests in rounds .*", "rows", "dumps", strict):
        assert re.search(rf"(?m)^[1-9]\d* {counter}: ", output), output[-8000:]
