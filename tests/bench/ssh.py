"""The ``docker`` command over SSH, alternately against our manager and Docker's.

The SSH server runs on a pipe for each login, so it opens no port.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from support.docker.docker_clients import docker_lab
from support.docker.mixed import engines_in

from bench.rounds import compare_times
from bench.table import Row, SkippedError, progress
from swarm.contract import DOCKER_SOCKET
from swarmctl.lab.engine import missing_programs

ROUNDS = 15
SERVICES = 5


def run() -> Sequence[Row]:
    """Time each command, and count its logins."""
    if missing_programs() or not shutil.which("sshd"):
        raise SkippedError("needs a Docker engine and OpenSSH's server")
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as name,
        docker_lab("ssh", "m1") as hosts,
        engines_in(hosts.lab, ("d1",), Path(name)) as engines,
    ):
        folder = Path(name)
        hosts.form("m1")
        engines["d1"].docker("swarm", "init", "--advertise-addr", engines["d1"].address)
        state = hosts.lab.state
        sockets = (state.run_dir("m1") / DOCKER_SOCKET, state.engine_socket("d1"))
        _prepare(folder)
        deploy = "stack deploy --detach --resolve-image never -c stack.yml site{number}"
        return [
            *_compare("node ls, locally", "-H unix://{socket} node ls", sockets, folder),
            *_compare("node ls", "-H ssh://127.0.0.1{socket} node ls", sockets, folder),
            *_compare("stack deploy", "-H ssh://127.0.0.1{socket} " + deploy, sockets, folder),
        ]


def _prepare(folder: Path) -> None:
    """Write a stack file, a key, and an ``ssh`` command that logs in with it."""
    service = {"image": "busybox", "deploy": {"replicas": 0}}
    services = {f"web{number}": service for number in range(SERVICES)}
    (folder / "stack.yml").write_text(json.dumps({"version": "3.8", "services": services}))
    # sshd requires this directory, which only its service creates.
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    key = folder / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    (folder / "server").write_text(
        f"HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\n"
        f"SetEnv HOME={folder} PATH={os.environ['PATH']}\n"  # skips the shell's start-up files
    )
    (folder / "client").write_text(
        f"IdentityFile {key}\nIdentitiesOnly yes\nBatchMode yes\nStrictHostKeyChecking no\n"
        f"UserKnownHostsFile {folder}/known\n"
        f"ProxyCommand {shutil.which('sshd')} -i -f {folder}/server\n"
    )
    (folder / "ssh").write_text(
        f'#!/bin/sh\necho >>{folder}/logins\nexec {shutil.which("ssh")} -F {folder}/client "$@"\n'
    )
    (folder / "ssh").chmod(0o755)


def _compare(what: str, arguments: str, sockets: Sequence[Path], folder: Path) -> list[Row]:
    progress(what)
    environment = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"}
    times: dict[Path, list[float]] = {path: [] for path in sockets}
    logins: dict[Path, list[int]] = {path: [] for path in sockets}
    for number in range(ROUNDS):
        for path in reversed(sockets) if number % 2 else sockets:
            (folder / "logins").write_text("")
            command = ["docker", *arguments.format(socket=path, number=number).split()]
            start = time.perf_counter()
            subprocess.run(
                command, cwd=folder, env=environment, stdout=subprocess.DEVNULL, check=True
            )
            times[path].append(time.perf_counter() - start)
            logins[path].append(len((folder / "logins").read_text()))
    ours, theirs = sockets
    return [
        compare_times(what, times[ours], times[theirs], peer="Docker", target=1),
        Row(
            what=f"{what}: most logins",
            value=max(logins[ours]),
            unit="",
            floor=max(logins[theirs]),
        ),
    ]
