"""Builds the packages of ``HEAD`` once for all tests.

The first worker that needs them builds them, and others wait for it. ``OVERSWARM_PACKAGE`` names a
.deb that is already built, with the other formats beside it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.lab.releases import LAST, PROJECT


def output_of(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def build(commit, source, formats="deb"):
    """Build a commit's packages with its own script, in the empty directory ``source``.

    Return the .deb. A build in the checkout would replace files that other tests are using.
    """
    output_of("git", "archive", f"--output={source}/source.tar", commit, cwd=PROJECT)
    output_of("tar", "-xf", "source.tar", cwd=source)
    (source / "source.tar").unlink()
    variables = os.environ | {"COMPRESSION": "1", "FORMATS": formats}
    output_of("bash", source / "deploy/package.sh", source / "dist", env=variables)
    (deb,) = source.glob("dist/*.deb")
    return deb


@pytest.fixture(scope="session")
def package(tmp_path_factory):
    """The .deb. The other formats are in the same directory."""
    if built := os.environ.get("OVERSWARM_PACKAGE"):
        return Path(built).resolve()
    directory = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        directory = directory.parent  # common to the workers of this run
    packages = directory / "packages"
    with (directory / "packages.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not packages.exists():
            build("HEAD", tmp_path_factory.mktemp("head"), "deb rpm tar").parent.rename(packages)
    (deb,) = packages.glob("*.deb")
    return deb


@pytest.fixture(scope="session")
def package_of(tmp_path_factory):
    """A function that returns the .deb of a release's commit, cached outside the checkout."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "overswarm"

    def get(commit):
        cached = cache / f"release-{commit[:8]}.deb"
        if not cached.exists():
            built = build(commit, tmp_path_factory.mktemp("release"))
            Path(shutil.move(built, f"{cached}.{os.getpid()}")).rename(cached)
        return cached

    return get


@pytest.fixture(scope="session")
def last_package(package_of):
    return package_of(LAST)


@pytest.fixture(scope="session")
def host_image():
    """The root file system of a host with systemd and Docker."""
    return Path(output_of("bash", PROJECT / "deploy/testing/prepare-hosts.sh").splitlines()[-1])
