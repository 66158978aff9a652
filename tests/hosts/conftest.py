"""One build of the Debian package for all tests: that of the container image, whose first stage builds it on a bare system.

The tests that need it are in the xdist group ``package``. ``OVERSWARM_PACKAGE`` names a package that is already built.
"""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

FRESH = Path(__file__).resolve().parents[2] / "deploy" / "fresh.sh"


@dataclass(frozen=True)
class Run:
    """The outcome of a script, which saw ``share`` as ``/mnt``."""

    passed: bool
    output: str
    share: Path


@pytest.fixture(scope="session")
def on_bare_system():
    """A function that runs a script of ``tests/support`` on a bare system."""

    def run(script, *arguments, share):
        done = subprocess.run(
            [FRESH, "bash", f"tests/support/{script}", *arguments],
            env=os.environ | {"FRESH_SHARE": str(share)},
            capture_output=True,
            text=True,
            check=False,
        )
        passed = done.returncode == 0 and "==> passed" in done.stdout
        return Run(passed, done.stdout[-3000:] + done.stderr[-3000:], share)

    return run


@pytest.fixture(scope="session")
def image_run(on_bare_system, tmp_path_factory):
    return on_bare_system("image.sh", share=tmp_path_factory.mktemp("package"))


@pytest.fixture(scope="session")
def package(request):
    if built := os.environ.get("OVERSWARM_PACKAGE"):
        return Path(built).resolve()
    run = request.getfixturevalue("image_run")
    packages = list(run.share.glob("*.deb"))
    assert len(packages) == 1, run.output
    return packages[0]
