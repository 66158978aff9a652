"""An installation outside the checkout contains everything that the demo and a laptop need."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from swarmctl.lab.leftovers import find_leftovers

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(900), pytest.mark.release]

PROJECT = Path(__file__).resolve().parents[2]
NOBODY = 65534
SYSTEM_PYTHON = "/usr/bin/python3"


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


@pytest.mark.parametrize("kind", ["git", "wheel"])
def test_an_ordinary_user_installs_the_client_with_pipx_and_no_compiler(kind):
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        run("git", "clone", "--quiet", PROJECT, "source", cwd=home)
        (home / "bin").mkdir()
        for program in ("git", "git-upload-pack", "sh", "uname"):
            (home / "bin" / program).symlink_to(shutil.which(program))
        run("chown", "-R", f"{NOBODY}:{NOBODY}", home, cwd=home)
        index = {key: text for key, text in os.environ.items() if key.startswith(("PIP_", "SSL_"))}
        environment = index | {"HOME": name, "PATH": f"{home}/bin:{home}/.local/bin"}

        def as_user(*argv):
            ended = subprocess.run(
                argv, cwd=home, env=environment, user=NOBODY, group=NOBODY, extra_groups=[],
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
            )  # fmt: skip
            assert ended.returncode == 0, ended.stdout[-3000:]
            return ended.stdout

        as_user(SYSTEM_PYTHON, "-m", "venv", "tools")
        as_user("tools/bin/pip", "install", "pipx")
        source = f"git+file://localhost{home}/source"
        if kind == "wheel":
            as_user("tools/bin/pip", "wheel", "--no-deps", source)
            (source,) = home.glob("overswarm-*.whl")
        output = as_user("tools/bin/pipx", "install", source)
        assert not re.search(r"warning|error|fail|⚠", output, re.IGNORECASE), output
        assert as_user(".local/bin/swarm", "--version").startswith("swarm version ")
        assert "deploy" in as_user(".local/bin/swarm", "--help")
