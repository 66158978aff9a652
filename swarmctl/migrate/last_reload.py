"""Turns live-restore off just before dockerd stops, so that it stops its containers itself.

Some engines lose settings in a reload, so the migration cannot turn it off at once. It leaves a
transient systemd unit instead, which stops ahead of Docker's and then runs this module. A later
release must therefore keep the module's name and arguments.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from swarm.docker.process import parse_settings
from swarm.errors import HostError
from swarmctl.migrate.docker import DEFAULT_SOCKET, MOVED_SOCKET, Docker
from swarmctl.migrate.dockerd import LIVE_RESTORE, Config, Dockerd

RELOAD_SECONDS: Final = 20.0
"""Time after which Docker is left to stop with live-restore still on."""


def schedule(docker: Docker, dockerd: Dockerd, config: Config) -> None:
    """Create the unit, unless this dockerd has one. Raises HostError."""
    if not dockerd.unit:
        raise HostError("dockerd is not run by systemd")
    directory = Path(f"/run/swarm-live-restore-{dockerd.pid}")
    unit = f"{directory.name}.service"
    if subprocess.run(["systemctl", "-q", "is-active", unit], check=False).returncode == 0:
        return
    # The usual path leads to the engine whether or not the daemon has replaced it by then.
    socket = DEFAULT_SOCKET if docker.is_own_socket(MOVED_SOCKET) else docker.path.absolute()
    words = (sys.executable, "-P", "-m", __name__, str(dockerd.pid), config.path, str(socket))
    # The paths stay out of the unit. systemd would expand a "$" in them, and version 252 forgets a
    # command with the prefix ":", which prevents that, at its next daemon-reload.
    script = directory / "stop"
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        script.write_bytes(os.fsencode(f"exec {shlex.join(words)}\n"))
    except OSError as error:
        raise HostError(f"cannot write {script}: {error.strerror}") from error
    properties = (
        "Description=Turn off the live-restore of 'swarm migrate' before Docker stops",
        "RemainAfterExit=yes",
        f"After={dockerd.unit}",
        f"PartOf={dockerd.unit}",
        f"RuntimeDirectory={directory.name}",
        "RuntimeDirectoryMode=0700",
        f"ExecStop=-/bin/sh {script}",
    )
    command = ["systemd-run", "--collect", f"--unit={unit}"]
    command += [*(f"--property={text}" for text in properties), "true"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        shutil.rmtree(directory, ignore_errors=True)
        raise HostError(result.stderr.strip())


def main(pid: str, path: str, socket: str) -> None:
    name = Path(f"/proc/{pid}/comm")
    if not name.exists() or not name.read_text().startswith("dockerd"):
        return
    config = Config.read(path)
    if parse_settings(config.original).get(LIVE_RESTORE):
        return  # The operator wants it now.
    deadline = time.monotonic() + RELOAD_SECONDS
    config.set_live_restore(value=False)
    try:
        os.kill(int(pid), signal.SIGHUP)
        while Docker(socket).call("GET", "/info")["LiveRestoreEnabled"]:
            if time.monotonic() > deadline:
                sys.exit(
                    "Docker has not reloaded its configuration, so its containers keep running"
                )
            time.sleep(0.1)
    finally:
        config.put_back()


if __name__ == "__main__":
    main(*sys.argv[1:])
