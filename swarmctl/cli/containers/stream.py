"""Connects the terminal to a command in a container."""

from __future__ import annotations

import os
import queue
import select
import shutil
import signal
import sys
import termios
import threading
import tty
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TextIO, TypeAlias

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import CommandNotStartedError
from swarm.contract import INPUT_WINDOW
from swarm.errors import SwarmError, UnavailableError

_READ_SIZE: Final = 64 * 1024
_FORWARDED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)

StreamCall: TypeAlias = Callable[
    [Iterator[local_pb2.StreamRequest]], Iterable[local_pb2.StreamResponse]
]
_Requests: TypeAlias = "queue.SimpleQueue[local_pb2.StreamRequest | None]"


class _DaemonError(SwarmError):
    """A daemon failure in ``run`` or ``exec``, as opposed to a failure of the user's command."""

    exit_code = 125


@contextmanager
def exit_code_125() -> Iterator[None]:
    """Give errors the exit code 125, unless the command itself cannot be started."""
    try:
        yield
    except CommandNotStartedError:
        raise
    except SwarmError as error:
        raise _DaemonError(str(error)) from error


def terminal_size() -> tuple[int, int]:
    """Return the size of the terminal as (rows, columns)."""
    size = shutil.get_terminal_size()
    return size.lines, size.columns


def run_stream(
    call: StreamCall,
    first: local_pb2.StreamOpen,
    *,
    on_attached: Callable[[], None] | None = None,
    remote: bool = False,
) -> int:
    """Attach to a container or execute a command in it; return the exit code.

    Args:
        call: ``AttachContainer``, ``ExecContainer`` or ``Exec.Run``.
        first: the first message of the stream.
        on_attached: called once the stream is ready to receive the container's output.
        remote: whether the command runs through ``Exec.Run``, which acknowledges input. Signals
            then end this process instead of being forwarded, since the node may be unresponsive.

    Raises:
        UnavailableError: the daemon closed the stream before the command has ended.
    """
    requests: _Requests = queue.SimpleQueue()
    requests.put(local_pb2.StreamRequest(open=first))
    stop = threading.Event()
    window_size = INPUT_WINDOW if remote else sys.maxsize
    window = threading.Semaphore(window_size)
    responses = call(iter(requests.get, None))
    with _forwarded_signals(requests, first, remote=remote):
        try:
            for response in responses:
                match response.WhichOneof("kind"):
                    case "attached":
                        if on_attached is not None:
                            on_attached()
                        if first.stdin_open:
                            threading.Thread(
                                target=_forward_stdin, args=(requests, stop, window), daemon=True
                            ).start()
                    case "exit_code":
                        return response.exit_code
                    case "error":
                        raise SwarmError(response.error)
                    case "input_taken":
                        window.release()
                    case "stdout":
                        _write(sys.stdout, response.stdout)
                    case "stderr":
                        _write(sys.stderr, response.stderr)
        finally:
            stop.set()
            requests.put(None)
    raise UnavailableError(
        "the connection to the daemon was closed; the container continues to run"
    )


def _write(stream: TextIO, data: bytes) -> None:
    """Write all of ``data`` without buffering, even if the stream is a non-blocking pipe."""
    stream.flush()
    output = getattr(stream.buffer, "raw", stream.buffer)
    while data:
        if written := output.write(data):
            data = data[written:]
        else:
            select.select([], [output], [])


def _forward_stdin(requests: _Requests, stop: threading.Event, window: threading.Semaphore) -> None:
    descriptor = sys.stdin.fileno()
    while not stop.is_set():
        if not select.select([descriptor], [], [], 0.2)[0]:
            continue
        data = os.read(descriptor, _READ_SIZE)
        if not data:
            requests.put(local_pb2.StreamRequest(close_stdin=True))
            return
        window.acquire()
        requests.put(local_pb2.StreamRequest(stdin=data))


@contextmanager
def _forwarded_signals(
    requests: _Requests, first: local_pb2.StreamOpen, *, remote: bool
) -> Iterator[None]:
    """Forward signals to the command and, on a terminal, raw keystrokes and size changes."""
    has_terminal = first.tty and sys.stdin.isatty()
    raw_terminal = has_terminal and first.stdin_open  # else nothing would read Ctrl-C

    def forward(number: int, _: object) -> None:
        if remote:
            restore_terminal(termios.TCSANOW)
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        requests.put(local_pb2.StreamRequest(signal=number))

    def resize(*_: object) -> None:
        rows, columns = terminal_size()
        requests.put(local_pb2.StreamRequest(resize=local_pb2.Resize(rows=rows, columns=columns)))

    def restore_terminal(when: int) -> None:
        if raw_terminal:
            with suppress(termios.error):  # the terminal has hung up
                termios.tcsetattr(sys.stdin, when, settings)

    settings = termios.tcgetattr(sys.stdin) if raw_terminal else []
    previous: list[tuple[int, Any]] = []
    for number in _FORWARDED_SIGNALS:
        if remote and signal.getsignal(number) is signal.SIG_IGN:  # for example, under nohup
            continue
        previous.append((number, signal.signal(number, forward)))
    if raw_terminal:
        tty.setraw(sys.stdin)
    if has_terminal:
        previous.append((signal.SIGWINCH, signal.signal(signal.SIGWINCH, resize)))
    try:
        yield
    finally:
        for signal_number, handler in previous:
            signal.signal(signal_number, handler)
        restore_terminal(termios.TCSADRAIN)
