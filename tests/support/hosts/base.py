"""The interface and shared code of hosts that boot systemd: containers and virtual machines."""

from __future__ import annotations

import shutil
import subprocess
from abc import ABC, abstractmethod
from pathlib import Path

from swarmctl.lab.processes import wait_until
from swarmctl.lab.state import Host, LabState


class BootableHost(ABC):
    """One host of ``lab``, which starts from ``image`` and keeps its own files in ``disk``."""

    patience = 180
    """Time limit of a boot, a shutdown or a command, in seconds."""

    poll_interval: float | None = None
    """Seconds between the checks of a condition. By default, the interval adapts."""

    def __init__(self, lab: LabState, entry: Host, image: Path, disk: Path) -> None:
        self.name, self.address = entry.name, entry.address
        self.gateway = lab.underlay_netns
        self._lab, self._entry, self._image, self._disk = lab, entry, image, disk
        self._process: subprocess.Popen[bytes] | None = None

    @abstractmethod
    def power_on(self) -> None:
        """Begin to boot, unless the host is running."""

    @abstractmethod
    def cut_power(self) -> None:
        """Stop the host at once, if it is running."""

    @abstractmethod
    def _accepts_commands(self) -> bool:
        """Return whether the boot is far enough along to try a command."""

    @abstractmethod
    def _command_on_host(self, command: list[str]) -> list[str]:
        """Return a command for this machine that runs ``command`` on the host, as root."""

    # Power

    def _launch(self, command: list, env: dict[str, str] | None = None) -> None:
        """Start the process that runs the host. Its output is the host's console."""
        with (self._disk / "console").open("ab") as console:
            self._process = subprocess.Popen(
                command,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def await_boot(self) -> None:
        """Wait until systemd has started everything."""

        def has_booted() -> bool:
            assert self._process.poll() is None, self.console()[-3000:]
            if not self._accepts_commands():
                return False
            return self.attempt("systemctl is-active multi-user.target").returncode == 0

        wait_until(
            has_booted,
            seconds=self.patience,
            pause=self.poll_interval,
            what=lambda: f"{self.name} does not boot: {self.console()[-3000:]}",
        )

    def begin_shutdown(self) -> None:
        self.attempt("systemctl --no-block poweroff")

    def await_shutdown(self) -> None:
        self._process.wait(self.patience)
        self.cut_power()

    def destroy(self) -> None:
        self.cut_power()
        shutil.rmtree(self._disk)

    # Use

    def attempt(
        self, script: str, stdin: bytes = b"", *, seconds: int | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell script on the host; standard error is part of its output."""
        limit = str(seconds or self.patience)
        command = self._command_on_host(["timeout", limit, "sh", "-ec", script])
        ended = subprocess.run(
            command,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"},
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        output = ended.stdout.decode(errors="replace").strip()
        return subprocess.CompletedProcess(script, ended.returncode, output)

    def run(self, script: str, stdin: bytes = b"", *, seconds: int | None = None) -> str:
        """Run a script that must succeed, and return its output."""
        ended = self.attempt(script, stdin, seconds=seconds)
        assert ended.returncode == 0, f"{self.name}: {script}\n{ended.stdout}\n{self.journal()}"
        return ended.stdout

    def until(self, script: str, expected: str = "") -> None:
        """Repeat a script until it succeeds with ``expected`` in its output."""
        last = None

        def succeeds() -> bool:
            nonlocal last
            last = self.attempt(script)
            return last.returncode == 0 and expected in last.stdout

        wait_until(
            succeeds,
            seconds=self.patience / 2,
            pause=self.poll_interval,
            what=lambda: f"{self.name}: {script}\n{last.stdout}\n{self.journal()}",
        )

    def journal(self) -> str:
        return self.attempt(
            "journalctl -b -o cat -u swarm -u docker | grep -v module=grpc | tail -n 50 "
            "| cut -c -300"
        ).stdout

    def console(self) -> str:
        return (self._disk / "console").read_text(errors="replace")
