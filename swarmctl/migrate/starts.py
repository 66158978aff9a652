"""Starts a dockerd that the migration has killed, and explains why if that fails."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Final

from swarm.linux import systemd
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.launch import Launch
from swarmctl.migrate.trial import last_error

MAX_RESTARTS: Final = 3
"""Number of systemd's further attempts after which Docker's start counts as failed."""

_NAMESPACES: Final = {"mnt": "mount", "pid": "pid", "net": "net", "uts": "uts", "ipc": "ipc"}


class Start(ABC):
    """One start of dockerd. Create it while the former process, ``proc``, still runs."""

    _process: subprocess.Popen[bytes]

    def __init__(self, proc: Path, config: str) -> None:
        self._config = config
        self._log = (proc / "fd/2").resolve()
        self._offset = self._log.stat().st_size if self._log.is_file() else 0

    @abstractmethod
    def begin(self) -> None:
        """Start dockerd without waiting for it."""

    @abstractmethod
    def is_ready(self, docker: Docker) -> bool:
        """Return whether the new engine answers."""

    @abstractmethod
    def has_failed(self) -> bool:
        """Return whether it is pointless to wait any longer."""

    @abstractmethod
    def _command(self) -> str:
        """Return the command with which the user can start Docker."""

    def explain(self) -> str:
        """Quote Docker's error, and say how to get it running."""
        error = last_error(self._output()) or "it has logged no error"
        return (
            f"Docker has not started again ({error}). Its containers still run, but without their"
            " overlay networks. First correct the cause, and leave live-restore on in"
            f' {self._config}, or Docker stops them. Then start Docker with "{self._command()}"'
        )

    def _output(self) -> str:
        if not self._log.is_file():
            return ""
        with self._log.open("rb") as file:
            file.seek(self._offset)
            return file.read().decode(errors="replace")


class UnitStart(Start):
    """A start through systemd."""

    def __init__(self, proc: Path, config: str, unit: str) -> None:
        super().__init__(proc, config)
        self._unit = unit
        self._since = time.time()
        self._restarts: int | None = None

    def begin(self) -> None:
        command = ["systemctl", "restart", "--job-mode=ignore-dependencies", self._unit]
        self._process = subprocess.Popen(command, stderr=subprocess.PIPE, start_new_session=True)

    def is_ready(self, docker: Docker) -> bool:
        # A request would wait in the queue of systemd's socket, and hide a failure.
        status = self._process.poll()
        if status is None or (status and self._show("ActiveState") != "active"):
            return False
        return docker.answers()

    def has_failed(self) -> bool:
        if self._process.poll() is None:
            return False
        restarts = int(self._show("NRestarts") or 0)
        if self._restarts is None:
            self._restarts = restarts
        has_given_up = self._show("ActiveState") in {"failed", "inactive"}
        return has_given_up or restarts - self._restarts >= MAX_RESTARTS

    def _command(self) -> str:
        units = " ".join([self._unit, *self._show("TriggeredBy").split()])
        return f"systemctl daemon-reload; systemctl reset-failed {units}; systemctl start {units}"

    def _output(self) -> str:
        """Return dockerd's own output or else systemd's, for example about ``ExecStartPre``."""
        output = super()._output() or self._journal(f"_SYSTEMD_UNIT={self._unit}")
        output = output or self._journal(f"--unit={self._unit}")
        if not output and self._process.poll():
            return self._process.communicate()[1].decode(errors="replace")
        return output

    def _journal(self, selector: str) -> str:
        command = ["journalctl", "--quiet", "--output=cat", f"--since=@{self._since:.6f}", selector]
        result = subprocess.run(command, capture_output=True, check=False)
        return result.stdout.decode(errors="replace")

    def _show(self, name: str) -> str:
        return systemd.show(self._unit, name)[0][name]


class DirectStart(Start):
    """A start without systemd, with the same arguments, environment, namespaces and log file.

    The namespaces are kept open until ``stack`` is closed.
    """

    def __init__(self, proc: Path, config: str, stack: contextlib.ExitStack) -> None:
        super().__init__(proc, config)
        self._launch = Launch.of_process(proc)
        self._namespaces = {}
        for kind, option in _NAMESPACES.items():
            if not (proc / "ns" / kind).samefile(f"/proc/self/ns/{kind}"):
                descriptor = os.open(proc / "ns" / kind, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                self._namespaces[descriptor] = f"--{option}=/proc/self/fd/{descriptor}"
        log = proc / "fd/2"
        self._file = stack.enter_context((log if log.is_file() else Path(os.devnull)).open("ab"))

    def begin(self) -> None:
        launch = self._launch
        prefix = ["setsid", "--fork", "--wait", "nsenter", *self._namespaces.values()]
        self._process = subprocess.Popen(
            [*prefix, launch.program, *launch.arguments],
            cwd=launch.directory,
            env=launch.environment,
            stdin=subprocess.DEVNULL,
            stdout=self._file,
            stderr=self._file,
            pass_fds=list(self._namespaces),
            start_new_session=True,
        )

    def is_ready(self, docker: Docker) -> bool:
        return docker.answers()

    def has_failed(self) -> bool:
        return self._process.poll() is not None

    def _command(self) -> str:
        return shlex.join(["setsid", "--fork", str(self._launch.program), *self._launch.arguments])
