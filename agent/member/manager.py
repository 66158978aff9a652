"""Starts, monitors and restarts the manager process of a manager node.

The manager is a separate process so that a busy data plane never delays a Raft heartbeat. Each
survives the other: a restarted agent finds the running manager through its pid file and watches it
again, or replaces it if it is hung.

As a systemd service would (sd_notify(3)), the manager reports through ``NOTIFY_SOCKET`` that it is
ready (``READY=1``), what it is doing (``STATUS=``), or that it has failed (``ERRNO=``).
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ipaddress
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import structlog

from agent.dataplane.drivers.host_routes import routes_label
from agent.lifecycle import processes
from agent.member.address import Addresses
from agent.member.hung_manager import is_hung
from agent.member.settings import InitOptions, RestoreOptions
from agent.watched import Watched, wait_for
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import CERTIFICATES, ENCRYPT_NETWORKS_LABEL, ManagerExit
from swarm.errors import DeadlineError, HostError
from swarm.identity.keystore import KeyStore, LockedError
from swarm.linux import libc
from swarm.net.sockets import check_unix_path
from swarm.settings.label_values import is_on
from swarm.util.backoff import Backoff
from swarm.util.disk import DISK_TIMEOUT, on_disk
from swarm.util.ip import IPNetwork

BACKOFF_BASE: Final = 0.2
BACKOFF_MAX: Final = 10.0
STABLE_AFTER: Final = 30.0
"""Uptime in seconds after which the manager's restart backoff is reset."""

MAX_MESSAGE: Final = 4096
PID_FILE: Final = "manager.pid"

log = structlog.get_logger(component="manager")


def init_config(
    options: InitOptions, addresses: Addresses, local: Iterable[IPNetwork] = ()
) -> dict[str, Any]:
    """Return the ``manager.json`` that creates a cluster.

    Its ingress network avoids the host's routes and the ``local`` subnets.
    """
    cluster = dataclasses.asdict(options.cluster)
    # The rest of the spec is applied later, but this label affects the first ingress network.
    labels = specs_pb2.ClusterSpec.FromString(options.spec).annotations.labels
    cluster["encrypt_networks"] = is_on(labels, ENCRYPT_NETWORKS_LABEL)
    cluster["default_address_pools"] = [
        str(ipaddress.ip_network(pool, strict=False))
        for pool in options.cluster.default_address_pools
    ]
    return {
        "mode": "init",
        "host_routes": routes_label(local),
        **_address_config(addresses),
        "availability": options.availability.name.lower(),
        **{key: value for key, value in cluster.items() if value},
    }


def restore_config(options: RestoreOptions, addresses: Addresses) -> dict[str, Any]:
    """Return the ``manager.json`` that restores a cluster from a backup."""
    return {
        "mode": "restore",
        **_address_config(addresses),
        "availability": options.availability.name.lower(),
        "log": options.log,
        "log_cert": options.log_cert,
    }


def join_config(addresses: Addresses, managers: Sequence[str]) -> dict[str, Any]:
    """Return the ``manager.json`` that joins the Raft group of ``managers`` (``host:port``)."""
    return {"mode": "join", **_address_config(addresses), "join_addrs": list(managers)}


def current_config(
    config: Mapping[str, Any], addresses: Addresses, others: Sequence[str]
) -> dict[str, Any]:
    """Return the updated ``manager.json`` for a manager that is already in a cluster.

    ``others`` are the other managers. If this one has lost its log, it rejoins them instead of
    creating a new cluster.
    """
    current = {**config, **_address_config(addresses)}
    return {**current, **join_config(addresses, others)} if others else current


def _address_config(addresses: Addresses) -> dict[str, str]:
    return {
        "listen_addr": addresses.listen,
        "advertise_addr": addresses.manager,
    }


async def stop_orphan(run_dir: Path) -> None:
    """Stop a manager process left over from a deleted membership.

    Otherwise, the next cluster on this node would adopt it.
    """
    await processes.stop(run_dir / PID_FILE)


class ManagerProcess:
    """Keeps one manager process running while ``run()`` runs.

    Args:
        configure: brings ``manager.json`` up to date before each start; raises HostError.

    Attributes:
        pid: its process id; None while it is not running.
        status: what the manager last reported, or how it ended.
        locked: the manager needs its unlock key and is not restarted before :meth:`unlock`.
        removed: it has ended because it is no longer a member of the Raft group.
    """

    def __init__(
        self,
        *,
        state_dir: Path,
        run_dir: Path,
        log_level: str = "info",
        command: Sequence[str] | None = None,
        configure: Callable[[], Awaitable[None]],
    ) -> None:
        self._configure = configure
        self._is_outdated = False  # True if the process runs with an old configuration.
        self._run_dir = run_dir
        self._keystore = KeyStore(state_dir / CERTIFICATES)
        self._pid_path = run_dir / PID_FILE
        self._notify_path = run_dir / "manager.notify"
        self._command = command or [
            sys.executable,
            "-P",
            "-m",
            "manager",
            "--state-dir",
            str(state_dir),
            "--run-dir",
            str(run_dir),
            "--log-level",
            log_level,
        ]
        self._serving = False
        self._failure = ""  # why the last process has ended, until another one serves
        self._settled = asyncio.Event()  # Set once the manager serves or has ended.
        self._unlock_key = ""
        self._unlocked = asyncio.Event()
        self._has_read_key = asyncio.Event()
        self.removed = Watched(False)
        self.pid: int | None = None
        self.status = ""
        self.locked = False

    @property
    def problem(self) -> str:
        """The reported reason why the manager is not serving, or an empty string if none."""
        return "" if self._serving else self.status or self._failure

    @property
    def is_starting(self) -> bool:
        """Whether the manager is starting, and has reported no problem so far."""
        return not self._settled.is_set() and not self.problem

    async def ready(self, within: float) -> None:
        """Wait until the manager is serving.

        Raise HostError if it exits, or DeadlineError after ``within`` seconds.
        """
        try:
            async with asyncio.timeout(within):
                await self._settled.wait()
        except TimeoutError as error:
            message = f"the manager did not become ready within {within:.0f} s"
            if self.status:
                message += f" (last status: {self.status})"
            raise DeadlineError(message) from error
        if not self._serving:
            raise HostError(f"the manager did not start: {self.status}")

    async def started(self, within: float) -> None:
        """Wait up to ``within`` seconds while the manager is starting without a known problem."""
        if self.is_starting:
            await wait_for(self._settled, within)

    async def lock_checked(self) -> None:
        """Wait until ``locked`` is known after the start of :meth:`run`, unless the disk hangs."""
        await wait_for(self._has_read_key, DISK_TIMEOUT)

    def unlock(self, key: str) -> None:
        """Start a locked manager with its unlock key (``SWMKEY-1-...``)."""
        self._unlock_key = key
        self.status = self._failure = ""
        self.locked = False
        self._settled.clear()
        self._unlocked.set()

    async def reconfigure(self) -> None:
        """Restart the manager with a new configuration, keeping it unlocked.

        Raise HostError if the configuration cannot be written.
        """
        await self._configure()
        self._is_outdated = True
        self._restart_if_outdated()

    def _restart_if_outdated(self) -> None:
        if self._is_outdated and self.pid is not None:
            self._is_outdated = self._serving = False
            self.status = ""
            self._settled.clear()
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGHUP)

    async def run(self) -> None:
        """Keep the manager running until cancelled, then stop it.

        Return early if the manager is removed from the Raft group.
        """
        loop = asyncio.get_running_loop()
        with self._notifications():
            backoff = Backoff(BACKOFF_BASE, BACKOFF_MAX)
            while True:
                began = loop.time()
                lock = await self._find_lock()
                process = await processes.adopt(self._pid_path)
                if process is not None:
                    self._set_serving()  # it sent READY=1 to the earlier agent
                elif lock:
                    self.status = self._failure = lock
                    self.locked = True
                    self._settled.set()
                else:
                    process = await self._start()
                if process is not None:
                    await self._watch(process)
                if self.removed.value:
                    log.info("manager.removed", status=self.status)
                    return
                if self.locked:
                    log.warning("manager.locked")
                    await self._unlocked.wait()
                    self._unlocked.clear()
                    continue
                if loop.time() - began > STABLE_AFTER:
                    backoff.reset()
                log.warning("manager.restarting", status=self.status, seconds=backoff.pause)
                await asyncio.sleep(backoff.failed())

    @contextlib.contextmanager
    def _notifications(self) -> Iterator[None]:
        """Receive the manager's sd_notify messages for the duration of the ``with`` block."""
        loop = asyncio.get_running_loop()
        check_unix_path(self._notify_path)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as receiver:
            try:
                self._notify_path.unlink(missing_ok=True)
                receiver.bind(str(self._notify_path))
            except OSError as error:
                raise HostError(
                    f"cannot listen on {self._notify_path}: {error.strerror}"
                ) from error
            loop.add_reader(receiver.fileno(), self._receive, receiver)
            try:
                yield
            finally:
                loop.remove_reader(receiver.fileno())
                self._notify_path.unlink(missing_ok=True)

    def _receive(self, receiver: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                for line in receiver.recv(MAX_MESSAGE).decode("utf-8", "replace").splitlines():
                    key, _, value = line.partition("=")
                    if key == "STATUS":
                        self.status = value
                    elif (key, value) == ("READY", "1"):
                        self._set_serving()
                    elif key == "ERRNO":
                        self._serving = False

    def _set_serving(self) -> None:
        self._serving = True
        self._failure = ""
        self._settled.set()

    async def _find_lock(self) -> str:
        """Return why the manager could not read its private key, if it is locked.

        The process would find that out too, but until then it would seem to need no unlock key.
        """
        try:
            if not self._unlock_key:
                await on_disk(self._keystore.load)
        except LockedError as error:
            return str(error)
        except HostError:
            pass  # the manager reports or repairs damaged files
        finally:
            self._has_read_key.set()
        return ""

    async def _start(self) -> processes.Process | None:
        self.status = ""
        self._settled.clear()
        key = self._unlock_key
        self._is_outdated = False
        try:
            await self._configure()
            return processes.start(
                [*self._command, "--unlock"] if key else self._command,
                self._pid_path,
                env={**os.environ, "NOTIFY_SOCKET": str(self._notify_path)},
                message=f"{key}\n".encode() if key else b"",
            )
        except HostError as error:
            self.status = self._failure = str(error)
            self._settled.set()
            return None

    async def _kill_if_hung(self, process: processes.Process) -> None:
        """Kill an adopted manager that is hung, and so would not handle SIGTERM."""
        if process.child is None and await is_hung(process.pid, self._run_dir):
            log.error("manager.hung", pid=process.pid)
            self.status = "the manager was hung, and is being replaced; try again shortly"
            with contextlib.suppress(ProcessLookupError):
                libc.pidfd_send_signal(process.fd, signal.SIGKILL)

    async def _watch(self, process: processes.Process) -> None:
        """Wait for the manager process to exit, and stop it if cancelled."""
        self.pid = process.pid
        self.removed.set(False)
        self._restart_if_outdated()
        code: int | None = None
        checking = asyncio.create_task(self._kill_if_hung(process))
        try:
            code = await processes.wait(process, self._pid_path)
        finally:
            checking.cancel()
            self.pid = None
            self.locked = code == ManagerExit.LOCKED
            self.removed.set(code == ManagerExit.REMOVED)
            if self.status.startswith("serving "):
                self.status = ""  # the readiness message does not explain the exit
            if code and not self.status:
                how = f"with status {code}" if code > 0 else f"by signal {-code}"
                self.status = f"the manager was terminated {how}"
            self._serving = False
            self._failure = self.status if code else ""
            self._settled.set()
            log.info("manager.ended", pid=process.pid, code=code, status=self.status)
