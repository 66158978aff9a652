"""Installations outside the checkout contain everything that the demo needs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmctl.lab.leftovers import find_leftovers

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(900)]

PROJECT = Path(__file__).resolve().parents[2]


def run(*argv, cwd):
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    ended = subprocess.run(
        argv, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]
    return ended.stdout


@pytest.fixture(scope="module")
def venv(tmp_path_factory):
    """Both installations share the libraries."""
    path = tmp_path_factory.mktemp("venv")
    run(sys.executable, "-m", "venv", path, cwd=path)
    return path


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_demo_runs_from_another_directory(source, venv, tmp_path):
    """Both are built from HEAD, so that generated files in the checkout cannot help."""
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    pip = (venv / "bin/pip", "--quiet", "--disable-pip-version-check")
    wanted = f"git+{PROJECT.as_uri()}@{run('git', 'rev-parse', 'HEAD', cwd=PROJECT).strip()}"
    if source == "wheel":
        run(*pip, "wheel", "--no-deps", wanted, cwd=tmp_path)
        (wanted,) = tmp_path.glob("overswarm-*.whl")
    run(*pip, "uninstall", "--yes", "overswarm", cwd=tmp_path)
    run(*pip, "install", wanted, cwd=tmp_path)
    for name in ("swarm", "swarmctl", "agent", "manager"):
        (elsewhere / f"{name}.py").write_text(
            "raise SystemExit('imported from the current directory')"
        )

    lab = f"{source}{os.getpid()}"
    output = run(venv / "bin/swarm", "lab", "--name", lab, "demo", cwd=elsewhere)
    assert "The demo succeeded" in output
    assert find_leftovers(lab) == []
