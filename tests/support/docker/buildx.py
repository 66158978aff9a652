"""Installs Buildx for the ``docker`` command."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path

from support.lab.releases import PROJECT

BUILDX = """#!/bin/sh
# conda-forge's build reports the version 0.0.0, which Compose refuses.
if [ "$1" = docker-cli-plugin-metadata ]; then
    version=$(ls {programs}/../conda-meta | cut -d- -f3)
    {programs}/docker-buildx "$1" | sed "s/0.0.0+unknown/$version/"
else
    exec {programs}/docker-buildx "$@"
fi
"""


@functools.cache
def fetch_buildx() -> Path:
    """Return the directory with the program, and download it if this machine has not yet."""
    fetch = ["bash", PROJECT / "deploy/prepare-programs.sh", "buildx"]
    return Path(subprocess.check_output(fetch, text=True).strip())


def install_buildx(directory: Path) -> str:
    """Install the plugin in a directory, and return the value for ``DOCKER_CONFIG``."""
    plugin = directory / "cli-plugins/docker-buildx"
    plugin.parent.mkdir(parents=True)
    plugin.write_text(BUILDX.format(programs=fetch_buildx()))
    plugin.chmod(0o755)
    return str(directory)
