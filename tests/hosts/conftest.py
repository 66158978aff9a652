"""Builds the packages once for all tests, in the bare first stage of the container image.

The first worker that needs them builds them, and others wait for it. ``OVERSWARM_PACKAGE`` names a
.deb that is already built, with the other formats beside it.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.lab.releases import LAST, PROJECT


@dataclass(frozen=True)
class Run:
    """The outcome of a script, which saw ``share`` as ``/mnt``."""

    passed: bool
    output: str
    share: Path


def output_of(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.fixture(scope="session")
def image_run(tmp_path_factory):
    directory = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        directory = directory.parent  # common to the workers of this run
    share, outcome = directory / "packages", directory / "packages.json"
    with (directory / "packages.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not outcome.exists():
            share.mkdir(exist_ok=True)
            outcome.write_text(json.dumps(build_image(share)))
    return Run(*json.loads(outcome.read_text()), share)


def build_image(share):
    """Return whether the script has passed, and the end of its output."""
    done = subprocess.run(
        [PROJECT / "deploy/testing/fresh.sh", "bash", "tests/support/image.sh"],
        env=os.environ | {"FRESH_SHARE": str(share)},
        capture_output=True,
        text=True,
        check=False,
    )
    passed = done.returncode == 0 and "==> passed" in done.stdout
    return passed, done.stdout[-3000:] + done.stderr[-3000:]


@pytest.fixture(scope="session")
def package(request):
    """The .deb. The other formats are in the same directory."""
    if built := os.environ.get("OVERSWARM_PACKAGE"):
        return Path(built).resolve()
    run = request.getfixturevalue("image_run")
    packages = list(run.share.glob("*.deb"))
    assert len(packages) == 1, run.output
    return packages[0]


@pytest.fixture(scope="session")
def last_package(tmp_path_factory):
    """The .deb of the last release, from its own script. It is cached outside the checkout."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "overswarm"
    cached = cache / f"release-{LAST[:8]}.deb"
    if not cached.exists():
        source = tmp_path_factory.mktemp("release")
        output_of("git", "archive", f"--output={source}/source.tar", LAST, cwd=PROJECT)
        output_of("tar", "-xf", "source.tar", cwd=source)
        variables = os.environ | {"COMPRESSION": "1"}
        built = output_of("bash", source / "deploy/package.sh", source, env=variables)
        Path(shutil.move(built.splitlines()[-1], f"{cached}.{os.getpid()}")).rename(cached)
    return cached


@pytest.fixture(scope="session")
def host_image():
    """The root file system of a host with systemd and Docker."""
    return Path(output_of("bash", PROJECT / "deploy/testing/prepare-hosts.sh").splitlines()[-1])
