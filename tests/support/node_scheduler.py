"""Installs the Node.js example scheduler outside the checkout."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from support.lab.releases import PROJECT
from swarmctl.cli.main import invoke


def install(directory: Path, project: Path = PROJECT) -> tuple[str, ...]:
    """Install the example with its locked packages and the .proto files; return its command."""
    assert shutil.which("npm"), "install Node.js: deploy/packages.sh node"
    source = project / "deploy/examples/node-scheduler"
    shutil.copytree(source, directory, ignore=shutil.ignore_patterns("node_modules"))
    npm = ("npm", "ci", "--prefer-offline", "--no-audit", "--no-fund", "--no-update-notifier")
    subprocess.run(npm, cwd=directory, check=True, timeout=200)
    assert invoke(["protos", str(directory / "protos")]) == 0
    return shutil.which("node"), str(directory / "scheduler.js"), f"--protos={directory}/protos"
