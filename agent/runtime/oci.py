"""Runs containers with ``crun``, each supervised by a ``conmon`` process that outlives the agent.

``conmon`` keeps the container's log, serves attached clients, and writes the exit code to a file.
Source: conmon(8), crun(1), OCI runtime specification ``runtime.md``.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from agent.lifecycle.processes import UNPROTECTED, output, readable
from swarm.errors import DeadlineError, HostError
from swarm.linux import libc
from swarm.linux.distribution import how_to_install

CREATE_TIMEOUT: Final = 40.0
"""Timeout for creating a container, in seconds. It usually takes about 50 ms."""
COMMAND_TIMEOUT: Final = 30.0
"""Timeout for the runtime's commands other than ``create``, in seconds."""
MAX_REPORT: Final = 64 << 10
"""Maximum number of bytes read from conmon's status pipe at a time."""
MAX_LOG: Final = 16 << 20
"""Maximum size of a container's log, in bytes. conmon empties a log that reaches it."""

_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
_UNIFIED: Final = Path("/sys/fs/cgroup/unified")
# crun refuses hosts that use cgroup v1 and v2 side by side, so hide v2 from it.
_HIDE_UNIFIED: Final = (
    "unshare", "--mount", "--propagation", "slave",
    "sh", "-c", f'mount -t tmpfs none {_UNIFIED} && exec "$@"', "sh",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class OciRuntime:
    """Runs ``crun`` and ``conmon``, keeping the runtime's state in the directory ``root``."""

    root: Path

    async def create(self, identity: str, bundle: Path, *, stdin: bool, tty: bool) -> None:
        """Create a container whose command waits for :meth:`start`.

        Raises:
            HostError: the runtime failed; the text is its own.
        """
        _require("conmon", "crun", "tini-static")
        command = list(UNPROTECTED)
        if _UNIFIED.is_dir():
            command += _HIDE_UNIFIED
        command += [
            "conmon", "--api-version", "1",
            "--cid", identity, "--cuuid", identity, "--name", identity,
            "--runtime", "/usr/bin/crun", "--runtime-arg", f"--root={self.root}",
            "--bundle", str(bundle),
            "--full-attach", "--no-sync-log", "--persist-dir", str(bundle),
            "--container-pidfile", str(bundle / "pid"),
            "--conmon-pidfile", str(bundle / "conmon.pid"),
            "--log-path", f"k8s-file:{bundle / 'log'}", "--log-size-max", str(MAX_LOG),
        ]  # fmt: skip
        if tty:
            command.append("--terminal")
        if stdin:
            command.append("--stdin")
        reader, writer = os.pipe()
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                env=_ENVIRONMENT | {"_OCI_SYNCPIPE": str(writer)},
                pass_fds=(writer,),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.DEVNULL,
                start_new_session=True,
                cwd=bundle,  # conmon creates a file "oom" there if memory runs out
            )
        except OSError as error:
            os.close(reader)
            raise HostError(
                f"cannot run conmon: {error.strerror}. Install conmon and crun."
            ) from error
        finally:
            os.close(writer)
        try:
            async with asyncio.timeout(CREATE_TIMEOUT):
                report = await _first_line(reader)  # closes the pipe, also after a timeout
                await process.wait()
        except TimeoutError as error:
            raise DeadlineError("the container runtime is not responding") from error
        finally:
            if process.returncode is None:
                process.kill()
        if report.get("data", -1) < 0:
            raise HostError(
                f"cannot create the container: {report.get('message') or 'conmon failed'}"
            )

    async def start(self, identity: str) -> None:
        """Run the command of a created container.

        Raises:
            HostError: the runtime failed.
        """
        await self._run("start", identity)

    async def delete(self, identity: str) -> None:
        """Delete a container from the runtime, killing it first if it is running."""
        with suppress(HostError, DeadlineError):  # it never existed, or is gone already
            await self._run("delete", "--force", identity)

    def exec(self, identity: str, bundle: Path, process: Mapping[str, Any]) -> list[str]:
        """Return the command line that runs an additional process in a container."""
        with tempfile.NamedTemporaryFile("w", dir=bundle, prefix="exec-", delete=False) as file:
            json.dump(process, file)
        script = 'exec 3< "$1"; rm "$1"; exec crun "$2" exec --process /proc/self/fd/3 "$3"'
        return [*UNPROTECTED, "sh", "-c", script, "sh", file.name, f"--root={self.root}", identity]

    async def _run(self, *words: str) -> None:
        _require("crun")
        await output(
            f"crun {words[0]}",
            "crun",
            f"--root={self.root}",
            *words,
            env=_ENVIRONMENT,
            within=COMMAND_TIMEOUT,
        )


def _require(*programs: str) -> None:
    """Raise HostError unless these programs are installed."""
    missing = [name for name in programs if not shutil.which(name, path=_ENVIRONMENT["PATH"])]
    if missing:
        raise HostError(
            f"cannot find {' or '.join(missing)} on this host: {how_to_install(*missing)}"
        )


class ConmonProcess:
    """The ``conmon`` process that monitors a container, found through its PID file."""

    def __init__(self, bundle: Path, identity: str) -> None:
        self._bundle = bundle
        self._identity = identity

    def open(self) -> int | None:
        """Return a process descriptor, or None if the process has ended."""
        try:
            pid = int((self._bundle / "conmon.pid").read_text(encoding="ascii"))
            descriptor = libc.pidfd_open(pid)
        except (OSError, ValueError):
            return None
        # The id may belong to another process by now; after pidfd_open it cannot change any more.
        try:
            if self._identity.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                return descriptor
        except OSError:
            pass
        os.close(descriptor)
        return None

    def running(self) -> bool:
        descriptor = self.open()
        if descriptor is not None:
            os.close(descriptor)
        return descriptor is not None

    async def ended(self) -> None:
        """Wait until conmon has exited, and so has finished writing the log and exit code."""
        descriptor = self.open()
        if descriptor is None:
            return
        try:
            await readable(descriptor)
        finally:
            os.close(descriptor)


async def init_ready(pid: int) -> None:
    """Wait until a container's init handles signals. The kernel drops any sent earlier."""
    async with asyncio.timeout(COMMAND_TIMEOUT):
        # Poll: there is no notification for this, and it takes only about 2 ms.
        while not _handles_signals(pid):  # noqa: ASYNC110
            await asyncio.sleep(0.001)


def _handles_signals(pid: int) -> bool:
    """Return whether tini has set up its signal handling, or has exited."""
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii", errors="replace")
    except OSError:
        return True
    _, _, rest = status.partition("SigIgn:")
    ignored = int(rest.split()[0], 16)
    ignores_sigttou = bool(ignored & (1 << (signal.SIGTTOU - 1)))  # part of tini's setup
    is_zombie = "\nState:\tZ" in status
    return is_zombie or ignores_sigttou


async def _first_line(descriptor: int) -> dict[str, Any]:
    """Read conmon's one-line JSON report from a pipe, and close the pipe.

    conmon keeps the pipe open, so this cannot wait for EOF. It also avoids ``connect_read_pipe``,
    because uvloop closes the descriptor twice, and by the second time another thread may have
    reused its number.
    """
    line = b""
    try:
        while b"\n" not in line:
            await readable(descriptor)
            data = os.read(descriptor, MAX_REPORT)
            if not data:
                break
            line += data
    finally:
        os.close(descriptor)
    try:
        report = json.loads(line.partition(b"\n")[0])
    except ValueError:
        return {}
    return report if isinstance(report, dict) else {}
