"""An installation outside the checkout contains everything that the demo needs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmctl.lab.leftovers import find_leftovers

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(900), pytest.mark.release]

PROJECT = Path(__file__).resolve().parents[2]


def run(*argv, cwd):
    unwanted = {"PYTHONPATH", "PYTHONDONTWRITEBYTECODE"}
    environment = {key: value for key, value in os.environ.items() if key not in unwanted}
    ended = subprocess.run(
        argv, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]
    return ended.stdout


def test_the_demo_runs_from_another_directory(tmp_path):
    """These are the two steps of ``pip install git+URL``.

    Generated files in the checkout cannot help.
    """
    venv, elsewhere = tmp_path / "venv", tmp_path / "elsewhere"
    run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=tmp_path)
    pip = (sys.executable, "-m", "pip", "--python", venv / "bin/python", "--quiet")
    source = f"git+{PROJECT.as_uri()}@{run('git', 'rev-parse', 'HEAD', cwd=PROJECT).strip()}"
    run(*pip, "wheel", "--no-deps", source, cwd=tmp_path)
    (wheel,) = tmp_path.glob("overswarm-*.whl")
    run(*pip, "install", "--no-compile", wheel, cwd=tmp_path)
    elsewhere.mkdir()
    for name in ("swarm", "swarmctl", "agent", "manager"):
        (elsewhere / f"{name}.py").write_text(
            "raise SystemExit('imported from the current directory')"
        )

    lab = f"wheel{os.getpid()}"
    output = run(venv / "bin/swarm", "lab", "--name", lab, "demo", cwd=elsewhere)
    assert "The demo succeeded" in output
    assert find_leftovers(lab) == []
