"""Starts the helper process, gives it one call at a time, and turns its death into an error.

A process normally has one helper, which starts with the first call and ends with the process. If a
call takes long, other threads get another helper meanwhile.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import marshal
import os
import queue
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from swarm.errors import HostError
from swarm.linux import libc
from swarm.linux.distribution import how_to_install
from swarm.linux.libnftables import channel

Tables = frozenset[tuple[int, bytes]]
"""The families and names of some tables."""

LIBRARY: Final = "libnftables.so.1"

TIMEOUT: Final = 120.0
"""Seconds after which a call fails, and its helper is killed. A daemon reports it much sooner."""
EXIT_TIMEOUT: Final = 2.0
"""Seconds to wait for a killed helper, which cannot exit while it hangs in the kernel."""
BUSY_WAIT: Final = 0.25
"""Seconds that a call waits for a busy helper before it starts another."""
MAX_HELPERS: Final = 4
"""Maximum number of helpers of one process."""

_PROGRAM: Final = (
    "import sys; sys.path.append(sys.argv[1]); import libnftables.helper as h; h.serve()"
)
_MAX_MESSAGES: Final = 1 << 16
"""Number of bytes at the end of a helper's messages that are searched for the cause of its end."""
_CRASHES: Final = {signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL}
_PR_GET_NAME: Final = 16

_libc_with_gil = ctypes.PyDLL(None)


class LibraryCrashError(HostError):
    """libnftables has crashed, most likely on something that it read from the kernel."""


def call(
    kernel: socket.socket, commands: str, flags: int, tables: Tables | None, subject: str
) -> tuple[bool, bytes]:
    """Run commands in a helper. Return whether they succeeded, and their output or error.

    Args:
        kernel: the non-blocking netlink socket that the library uses.
        commands: the commands in nft's syntax.
        flags: the library's output flags.
        tables: the only tables that the library may see, or None for all.
        subject: what the commands concern, for error messages.

    Raises:
        HostError: the helper cannot start, has ended, or hangs. A transaction may have taken
            effect. The subclass LibraryCrashError means that the library has crashed.
    """
    request = marshal.dumps((commands.encode(), flags, tables, _thread_name()))
    pool = _pool
    with pool.places, pool.tracking():
        helper = pool.take()
        try:
            if helper is None or not helper.is_running():
                helper = _Helper()
            return helper.call(request, kernel, subject)
        finally:
            pool.put_back(helper)


def oldest_call() -> object:
    """Return a token for the oldest running call of any thread, or None if none is running."""
    return next(iter(_pool.calls.copy()), None)


@contextlib.contextmanager
def watching_calls(began: Callable[[], None]) -> Iterator[None]:
    """Within the block, run ``began`` in each thread that begins a call."""
    watchers = _pool.watchers
    watchers.append(began)
    try:
        yield
    finally:
        watchers.remove(began)


def _thread_name() -> bytes:
    name = ctypes.create_string_buffer(16)
    _libc_with_gil.prctl(_PR_GET_NAME, name)
    return name.value


class _Helper:
    """A helper process. Raises HostError if it cannot be started."""

    def __init__(self) -> None:
        self._is_closed = False
        options = "-ISB" if sys.dont_write_bytecode else "-IS"
        try:
            with contextlib.ExitStack() as resources:
                self._messages = libc.memfd_create("swarm-nftables")
                resources.callback(os.close, self._messages)
                self._channel, theirs = socket.socketpair()
                resources.enter_context(self._channel)
                with theirs:
                    self._process = subprocess.Popen(
                        [sys.executable, options, "-c", _PROGRAM, Path(__file__).parents[1]],
                        stdin=theirs.fileno(),
                        stdout=self._messages,
                        stderr=self._messages,
                        cwd="/",
                        start_new_session=True,  # Ctrl-C in a terminal must not reach it.
                    )
                self._resources = resources.pop_all()
        except OSError as error:
            raise HostError(f"cannot start the process that runs libnftables: {error}") from error

    def is_running(self) -> bool:
        """Return whether the process is running. If not, its resources are released."""
        if not self._is_closed and self._process.poll() is None:
            return True
        self.close()
        return False

    def call(self, request: bytes, kernel: socket.socket, subject: str) -> tuple[bool, bytes]:
        try:
            self._set_timeout()
            channel.send(self._channel, request, kernel.fileno())
            reply, _ = channel.receive(self._channel)
        except BlockingIOError as error:
            self.close()
            raise HostError(f"libnftables hung for {TIMEOUT:g} s on {subject}") from error
        except (EOFError, ConnectionError) as error:
            raise self._explain_end(subject) from error
        except BaseException:  # The next call must not receive this one's reply.
            self.close()
            raise
        result: tuple[bool, bytes] = marshal.loads(reply)  # noqa: S302  # from our own child
        return result

    def _set_timeout(self) -> None:
        """Let the kernel time out the channel. Python would release the GIL twice as often."""
        timeval = struct.pack("qq", *divmod(round(TIMEOUT * 1_000_000), 1_000_000))
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self._channel.setsockopt(socket.SOL_SOCKET, option, timeval)

    def _explain_end(self, subject: str) -> HostError:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(TIMEOUT)
        start = max(0, os.fstat(self._messages).st_size - _MAX_MESSAGES)
        lines = os.pread(self._messages, _MAX_MESSAGES, start).decode(errors="replace").splitlines()
        self.close()
        status = self._process.returncode
        if status is None:
            return HostError(f"libnftables hung on {subject}")
        last = lines[-1] if lines else ""
        if -status in _CRASHES:
            bug = next((line for line in lines if line.startswith("BUG")), last)
            cause = ": ".join(filter(None, (signal.strsignal(-status), bug)))
            return LibraryCrashError(
                f"this host's libnftables crashes on {subject} ({cause}), probably because a newer "
                "nft wrote it"
            )
        if status < 0:
            cause = signal.strsignal(-status) or f"signal {-status}"
            return HostError(f"the process that runs libnftables was ended ({cause}) on {subject}")
        if last.startswith(f"{LIBRARY}: cannot open"):
            return HostError(f"{LIBRARY} is missing: {how_to_install(LIBRARY)}")
        return HostError(f"libnftables failed on {subject}: {last or f'exit status {status}'}")

    def close(self) -> None:
        """Kill the process, and wait briefly for it. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        self._process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # subprocess reaps it later.
            self._process.wait(EXIT_TIMEOUT)
        self._resources.close()

    def disown(self) -> None:
        """Close a forked child's copies of the descriptors, which would keep the helper alive."""
        self._process.returncode = 0
        self._resources.close()


class _Pool:
    """The idle helper of a process. None stands for one that has not been started yet.

    Attributes:
        places: held during a call.
        calls: a token for each running call, oldest first.
        watchers: are called when a call begins.
    """

    def __init__(self) -> None:
        self.places = threading.BoundedSemaphore(MAX_HELPERS)
        self.calls: list[object] = []
        self.watchers: list[Callable[[], None]] = []
        self._idle: queue.SimpleQueue[_Helper | None] = queue.SimpleQueue()
        self._idle.put(None)
        self._returning = threading.Lock()

    @contextlib.contextmanager
    def tracking(self) -> Iterator[None]:
        """Count the block as a running call."""
        token = object()
        self.calls.append(token)
        try:
            for began in self.watchers.copy():
                began()
            yield
        finally:
            self.calls.remove(token)

    def take(self, seconds: float = BUSY_WAIT) -> _Helper | None:
        try:
            return self._idle.get(timeout=seconds)
        except queue.Empty:
            return None

    def put_back(self, helper: _Helper | None) -> None:
        """Keep a helper for the next call, or end it if a working one is idle."""
        with self._returning:
            idle = self.take(0)
            if idle is None or not idle.is_running():
                self._idle.put(helper)
                return
            self._idle.put(idle)
        if helper is not None:
            helper.close()


_pool = _Pool()


@atexit.register
def _close_idle_helper() -> None:
    if helper := _pool.take(0):
        helper.close()


def _forget_parents_helper() -> None:
    global _pool  # noqa: PLW0603  # The parent's locks may be held.
    if helper := _pool.take(0):
        helper.disown()
    _pool = _Pool()


os.register_at_fork(after_in_child=_forget_parents_helper)
