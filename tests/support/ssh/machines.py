"""Lab hosts with accounts of their own, and the users who type commands there."""

from __future__ import annotations

import grp
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from support.docker.buildx import fetch_buildx, install_buildx
from support.lab.releases import PROJECT
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import HOST_VARIABLE, TIMEOUT_FACTOR, processes_of, start_time

SOCKET_GROUP = "staff"
"""This machine's name for the group that is called ``swarm`` on a :class:`Machine`."""

SECONDS = 240 * TIMEOUT_FACTOR


@dataclass(frozen=True)
class Account:
    name: str
    uid: int
    home: Path
    in_swarm_group: bool = False


class Machine:
    """A mount namespace on a lab host. It lasts until :meth:`close`, or until the host is removed.

    Every user there can run ``swarm``, ``docker`` and ``docker-compose``, wherever they are
    installed. The ``hidden`` directories are empty, except for the ``kept`` ones in them.
    """

    def __init__(
        self,
        lab: Lab,
        host: str,
        accounts: Sequence[Account],
        hidden: Sequence[Path | str],
        kept: Sequence[Path] = (),
    ) -> None:
        self.lab, self.host = lab, host
        self.folder = lab.state.state_root / host / "ssh"
        programs = self._link_programs()
        self.path = f"{programs}:/usr/bin:/bin"
        installed = [Path(shutil.which(name)).resolve() for name in ("docker", "docker-compose")]
        python = [sys.prefix, sys.base_prefix]
        kept = [*kept, programs, PROJECT, *python, fetch_buildx().parent]
        kept += [program.parent for program in installed]
        lists = [":".join(map(str, paths)) for paths in (hidden, kept)]
        view = [sys.executable, "-P", str(Path(__file__).with_name("view.py"))]
        argv, environment = lab.argv(host, [*view, str(self._write_etc(accounts)), *lists])
        self._holder = subprocess.Popen(
            argv, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/"
        )
        assert self._holder.stdout.readline() == b"ready\n"

    def _link_programs(self) -> Path:
        programs = self.folder / "bin"
        programs.mkdir(parents=True)
        (programs / "swarm").symlink_to(Path(sys.executable).with_name("swarm"))
        for name in ("docker", "docker-compose"):
            (programs / name).symlink_to(Path(shutil.which(name)).resolve())
        return programs

    def _write_etc(self, accounts: Sequence[Account]) -> Path:
        users = ["root:*:0:0::/root:/bin/bash", "sshd:*:99:65534::/run/sshd:/bin/false"]
        users += [f"{a.name}:*:{a.uid}:{a.uid}::{a.home}:/bin/bash" for a in accounts]
        members = ",".join(account.name for account in accounts if account.in_swarm_group)
        groups = ["root:*:0:", "tty:*:5:", f"swarm:*:{grp.getgrnam(SOCKET_GROUP).gr_gid}:{members}"]
        groups += [f"{account.name}:*:{account.uid}:" for account in accounts]
        hosts = [f"{host.address} {name}" for name, host in self.lab.state.hosts.items()]
        files = {
            "passwd": users,
            "group": groups,
            "shadow": [],
            "hosts": ["127.0.0.1 localhost", *hosts],
            "nsswitch.conf": ["passwd: files", "group: files", "hosts: files"],
        }
        etc = self.folder / "etc"
        etc.mkdir()
        for name, lines in files.items():
            (etc / name).write_text("".join(f"{line}\n" for line in lines))
        return etc

    def close(self) -> None:
        self._holder.communicate(timeout=SECONDS)

    def within(self, *argv: str) -> list[str]:
        """Return the arguments that run a command there, as root."""
        return ["nsenter", f"--target={self._holder.pid}", "--net", "--uts", "--mount", *argv]

    def file(self, path: Path | str) -> Path:
        """Return the path at which the test finds a file of this machine."""
        return Path(f"/proc/{self._holder.pid}/root{path}")


@dataclass
class User:
    """Someone who is logged in on a machine. The home directory has Compose and Buildx.

    Attributes:
        variables: the environment of commands.
    """

    machine: Machine
    account: Account
    variables: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        machine = self.machine
        self.variables = {
            "HOME": str(self.account.home),
            "USER": self.account.name,
            "PATH": machine.path,
            "LANG": "C.UTF-8",
            HOST_VARIABLE: f"{machine.lab.name}/{machine.host}",
            **self.variables,
        }
        plugins = Path(install_buildx(self.home / ".docker"), "cli-plugins")
        (plugins / "docker-compose").symlink_to(machine.folder / "bin/docker-compose")
        self.own(self.home)

    @property
    def home(self) -> Path:
        """The path at which the test finds the home directory."""
        return self.machine.file(self.account.home)

    def write(self, name: str, text: str) -> None:
        """Write a file below the home directory, as the user."""
        (self.home / name).parent.mkdir(parents=True, exist_ok=True)
        (self.home / name).write_text(text)
        self.own(self.home / Path(name).parts[0])

    def copy(self, directory: Path, name: str) -> None:
        """Copy a directory into the home directory, as the user."""
        shutil.copytree(directory, self.home / name, dirs_exist_ok=True)
        self.own(self.home / Path(name).parts[0])

    def own(self, top: Path) -> None:
        """Give the user a file or a tree, except for what other users than root have written."""
        for path in (top, *top.rglob("*")):
            if path.lstat().st_uid == 0:
                os.lchown(path, self.account.uid, self.account.uid)

    def argv(self, script: str) -> list[str]:
        """Return the arguments that run shell commands in the home directory."""
        uid = self.account.uid
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        return self.machine.within(
            "setpriv", f"--reuid={uid}", f"--regid={uid}", "--init-groups",
            "env", "-i", "--default-signal", f"--chdir={self.account.home}", *variables,
            "bash", "--norc", "-eo", "pipefail", "-c", script,
        )  # fmt: skip

    def run(
        self, script: str, *, status: int | None = 0, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run shell commands, and check the exit status unless ``status`` is None."""
        result = subprocess.run(
            self.argv(script),
            input=stdin,
            text=True,
            capture_output=True,
            timeout=SECONDS,
            start_new_session=True,  # without a terminal, ssh asks no questions
            check=False,
        )
        print(f"{self.machine.host}$ {script}\n{result.stdout}{result.stderr}")  # noqa: T201
        assert status in {None, result.returncode}, result.stdout + result.stderr
        return result

    @contextmanager
    def started(self, script: str, **streams) -> Iterator[subprocess.Popen[bytes]]:
        """Run shell commands in the background, in a process group of their own."""
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
        with subprocess.Popen(
            self.argv(script), bufsize=0, start_new_session=True, **streams
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def leftovers(self) -> list[str]:
        """Return the user's processes and temporary files."""
        temporary = self.machine.file(self.variables.get("TMPDIR", "/tmp"))
        uid = self.account.uid
        files = [path.name for path in temporary.iterdir() if path.lstat().st_uid == uid]
        return files + list_commands(self.machine.lab, self.machine.host, uid)


def list_commands(lab: Lab, host: str, uid: int = 0) -> list[str]:
    """Return the command lines of a user's processes on a host."""
    commands = []
    for pid in processes_of(lab.state, host):
        try:
            status = Path(f"/proc/{pid}/status").read_text()
            command = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
        except OSError:
            continue
        if f"\nUid:\t{uid}\t" in status and start_time(pid):
            commands.append(command.replace("\0", " "))
    return commands
