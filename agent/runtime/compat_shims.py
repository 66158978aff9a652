"""Adopts containers of the first release, which used a Python shim instead of ``conmon``.

Such a container has a directory ``workloads/ID`` with ``spec.json``, ``status.json`` and ``log``.
It gets an ordinary bundle in which its shim stands in for ``conmon``, so the runtime lists, stops
and removes it like any other. Unlike ``conmon``, a shim neither writes an ``exit`` file nor ends
with its command; :meth:`ShimContainers.run` does both for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import struct
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import structlog

from agent.runtime.oci import MAX_LOG, ConmonProcess
from swarm.errors import HostError, PreconditionError, SwarmError
from swarm.linux import libc
from swarm.linux.netns import NetnsDirectory
from swarm.util.files import replace_file

POLL_INTERVAL: Final = 0.25

_OFFSET: Final = "shim-log-offset"
"""Name of the bundle file that records how much of the shim's log has been copied.

Its presence also marks a container as adopted.
"""
_RECORD: Final = struct.Struct(">BIQ")
"""Header of a record in a shim's log: stream, length, and nanoseconds since the epoch."""
_STDERR: Final = 8

log = structlog.get_logger(component="runtime")


def refuse_if_adopted(bundle: Path) -> None:
    """Raise PreconditionError for a shim container, which supports neither exec nor attach."""
    if (bundle / _OFFSET).exists():
        raise PreconditionError(
            "this container was started by an earlier release: replace it to use exec or attach"
        )


class ShimContainers:
    """Adopts and monitors the first release's containers in ``run_dir/workloads``.

    Args:
        run_dir: the daemon's runtime directory.
        bundles: the directory of the runtime's bundles.
        namespaces: the runtime's network namespaces.
    """

    def __init__(self, run_dir: Path, bundles: Path, namespaces: NetnsDirectory) -> None:
        self._home = run_dir / "workloads"
        self._bundles = bundles
        self._namespaces = namespaces

    def adopt(self) -> None:
        """Create a bundle for each shim container, or kill it if that fails. This call blocks."""
        for directory in self._directories():
            try:
                if not (self._bundles / directory.name / _OFFSET).exists():
                    self._adopt(directory, self._bundles / directory.name)
            except (OSError, ValueError, KeyError, TypeError, SwarmError) as error:
                log.warning("container.not_adopted", container=directory.name, reason=str(error))
                _end(directory, signal.SIGKILL)  # the kernel then kills the whole container
        self._follow()

    async def run(self) -> None:
        """Copy logs and exit codes until the last shim has ended."""
        while self._directories():
            await asyncio.sleep(POLL_INTERVAL)
            await asyncio.to_thread(self._follow)

    def _directories(self) -> list[Path]:
        return sorted(self._home.glob("*/"))

    def _adopt(self, directory: Path, bundle: Path) -> None:
        status = _status(directory)
        if status["state"] == "created":
            raise ValueError("it was never started")
        if bundle.exists():
            raise ValueError("another container has its ID")
        spec = json.loads((directory / "spec.json").read_bytes())
        staged = directory / "bundle"
        shutil.rmtree(staged, ignore_errors=True)
        staged.mkdir(mode=0o700)
        files = {
            "spec.json": json.dumps(spec | {"networks": [], "mounts": [], "limits": {}}),
            "conmon.pid": str(status.get("shim_pid", 0)),
            "pid": str(status["pid"]),
            "created": "",
            "started": "",
            _OFFSET: "0",
        }
        for name, text in files.items():
            replace_file(staged / name, text.encode())
        _set_time(staged / "started", status.get("started_at"))
        os.link(directory / "hosts", staged / "hosts")  # the container has this inode mounted
        if status["state"] == "running" and ConmonProcess(staged, directory.name).running():
            self._namespaces.keep(directory.name, f"/proc/{status['shim_pid']}/ns/net")
        staged.rename(bundle)
        log.info("container.adopted", container=directory.name, name=spec["name"])

    def _follow(self) -> None:
        for directory in self._directories():
            bundle = self._bundles / directory.name
            try:
                is_alive = ConmonProcess(bundle, directory.name).running()
                status = _status(directory)
                # A full disk loses output, as it does with conmon.
                with contextlib.suppress(OSError, HostError):
                    _copy_log(directory, bundle)
                if status["state"] == "exited" and bundle.exists():
                    replace_file(bundle / "exit", str(status["exit_code"]).encode())
                    _set_time(bundle / "exit", status.get("finished_at"))
                if status["state"] == "exited" or not is_alive:
                    _end(directory, signal.SIGTERM)
            except (OSError, ValueError, KeyError, SwarmError) as error:
                log.warning("container.unreadable", directory=str(directory), error=str(error))


def _status(directory: Path) -> Any:
    return json.loads((directory / "status.json").read_bytes())


def _set_time(path: Path, seconds: float | None) -> None:
    if seconds:
        os.utime(path, (seconds, seconds))


def _end(directory: Path, number: int) -> None:
    """Signal a container's shim, if it still runs, and remove its directory."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError, SwarmError):
        replace_file(directory / "conmon.pid", str(_status(directory)["shim_pid"]).encode())
        descriptor = ConmonProcess(directory, directory.name).open()
        if descriptor is not None:
            try:
                libc.pidfd_send_signal(descriptor, number)
            finally:
                os.close(descriptor)
    shutil.rmtree(directory, ignore_errors=True)


def _copy_log(directory: Path, bundle: Path) -> None:
    """Append a shim's new output to the bundle's log, in ``conmon``'s format."""
    offset = int((bundle / _OFFSET).read_text(encoding="ascii"))
    size = (directory / "log").stat().st_size
    if size == offset:
        return
    if size < offset:  # the shim has started a new file
        offset = 0
    with (directory / "log").open("rb") as source, (bundle / "log").open("ab") as target:
        source.seek(offset)
        while True:
            header = source.read(_RECORD.size)
            if len(header) < _RECORD.size:
                break
            stream, length, nanoseconds = _RECORD.unpack(header)
            if offset + _RECORD.size + length > size:
                break
            seconds, fraction = divmod(nanoseconds, 10**9)
            time = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{fraction:09d}+00:00"
            stream_name = "stderr" if stream == _STDERR else "stdout"
            prefix = f"{time} {stream_name} ".encode()
            *lines, rest = source.read(length).split(b"\n")
            target.writelines(b"%bF %b\n" % (prefix, line) for line in lines)
            if rest:
                target.write(b"%bP %b\n" % (prefix, rest))
            offset = source.tell()
        if target.tell() > 2 * MAX_LOG:
            (bundle / "log").unlink()
    replace_file(bundle / _OFFSET, str(offset).encode())
