"""Repeats the runtime's tests with Ubuntu 22.04's versions of crun and conmon, from Debian 11."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
PREPARE = HERE.parents[2] / "deploy/prepare-programs.sh"

SCRIPT = """
for program in crun conmon; do mount --bind "$0/usr/bin/$program" "/usr/bin/$program"; done
crun --version | grep -x 'crun version 0.17'
exec "$@"
"""


@pytest.mark.release
@pytest.mark.timeout(900)
def test_containers_work_with_the_oldest_runtime(tmp_path):
    programs = subprocess.check_output(["bash", PREPARE, "oldest-runtime"], text=True)
    root = Path(programs.strip()).parent
    tests = (sys.executable, "-m", "pytest", "-q", "-m", "not release", HERE)
    command = ("unshare", "--mount", "sh", "-ec", SCRIPT, root, *tests, f"--basetemp={tmp_path}")
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
