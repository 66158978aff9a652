"""Streams input and output for a container's main command or an ``exec`` command."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import termios
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from agent.lifecycle.processes import readable
from agent.linux.descriptors import lifted
from agent.linux.hangup import children, hang_up
from agent.runtime.bundle import NOT_EXECUTABLE
from agent.runtime.spec import CommandError
from swarm.errors import UnavailableError

MAX_PACKET: Final = 8193
"""Maximum size of a packet from conmon: one byte for the stream, followed by the output."""
MAX_INPUT: Final = 32_768
"""Maximum number of input bytes that conmon reads at a time."""

_STREAMS: Final = {2: "stdout", 3: "stderr"}
END_OF_TRANSMISSION: Final = b"\x04"
MAX_WINDOW: Final = 65_535


def window(rows: int, columns: int) -> tuple[int, int]:
    """Clamp a terminal size to the valid range."""
    return min(max(rows, 1), MAX_WINDOW), min(max(columns, 1), MAX_WINDOW)


class CommandSession(AbstractAsyncContextManager["CommandSession"]):
    """A connection to the input and output of a command in a container.

    Iterate over the session to read the output. When the command exits, iteration ends and
    ``exit_code`` is set. The command blocks while its output is not read, so use the session as a
    context manager, which detaches on exit.
    """

    exit_code: int | None = None

    @abstractmethod
    def __aiter__(self) -> AsyncIterator[tuple[str, bytes]]:
        """Yield (``"stdout"`` or ``"stderr"``, data); a terminal's output is all stdout."""

    @abstractmethod
    async def write_stdin(self, data: bytes) -> None: ...

    @abstractmethod
    async def close_stdin(self) -> None:
        """Close the command's standard input, or send the EOF character if it is a terminal."""

    @abstractmethod
    async def resize(self, rows: int, columns: int) -> None: ...

    @abstractmethod
    async def signal(self, number: int) -> None: ...

    async def hang_up(self) -> None:
        """Send the command SIGHUP, because its client has disconnected."""
        await self.signal(signal.SIGHUP)


class AttachSession(CommandSession):
    """A session with a container's main command, through conmon's attach socket.

    Args:
        bundle: the container's directory; no socket is there if the command could not be executed.
        tty: whether the command has a terminal.
        ended: waits for the container to exit, and returns its exit code.
        send_signal: sends a signal to the command.
    """

    def __init__(
        self,
        bundle: Path,
        *,
        tty: bool,
        ended: Callable[[], Awaitable[int]],
        send_signal: Callable[[int], Awaitable[None]],
    ) -> None:
        self._bundle = bundle
        self._tty = tty
        self._ended = ended
        self._send_signal = send_signal
        self._socket: socket.socket | None = None

    async def connect(self) -> None:
        """Connect to conmon.

        Raises:
            UnavailableError: conmon cannot be reached.
        """
        handle = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
        handle.setblocking(False)
        # The path of a Unix socket has at most 107 bytes, which a run directory may exceed.
        anchor = os.open(self._bundle, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            handle.connect(f"/proc/self/fd/{anchor}/attach")
        except OSError as error:
            handle.close()
            raise UnavailableError(f"cannot attach to the container: {error.strerror}") from error
        finally:
            os.close(anchor)
        self._socket = lifted(handle)

    async def __aiter__(self) -> AsyncIterator[tuple[str, bytes]]:
        loop = asyncio.get_running_loop()
        while self._socket is not None:
            try:
                packet = await loop.sock_recv(self._socket, MAX_PACKET)
            except ConnectionError:
                break
            if not packet:
                break
            if packet[0] in _STREAMS:
                yield _STREAMS[packet[0]], packet[1:]
        self.exit_code = await self._ended()

    async def write_stdin(self, data: bytes) -> None:
        if self._socket is None:
            return
        loop = asyncio.get_running_loop()
        try:
            for start in range(0, len(data), MAX_INPUT):
                await loop.sock_sendall(self._socket, data[start : start + MAX_INPUT])
        except OSError:
            return  # the command has closed its input, or has ended

    async def close_stdin(self) -> None:
        if self._tty:
            await self.write_stdin(END_OF_TRANSMISSION)
        elif self._socket is not None:
            self._socket.shutdown(socket.SHUT_WR)

    async def resize(self, rows: int, columns: int) -> None:
        control = os.open(self._bundle / "ctl", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            os.write(control, f"1 {rows} {columns}\n".encode())
        finally:
            os.close(control)

    async def signal(self, number: int) -> None:
        await self._send_signal(number)

    async def __aexit__(self, *_: object) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


async def execute(
    command: Sequence[str],
    *,
    stdin: bool,
    tty: bool,
    size: tuple[int, int],
    on_close: Callable[[], None],
) -> ExecSession:
    """Start the runtime process for an ``exec`` command, and return its session.

    ``on_close`` is called when the session is closed, or if the start fails.

    Raises:
        CommandError: the command line is too long.
    """
    terminal = outside = None
    if tty:
        terminal, outside = os.openpty()
        os.set_blocking(terminal, False)
        initial_size = size if all(size) else (0, 0)
        termios.tcsetwinsize(terminal, initial_size)
    if outside is not None:
        source = sink = outside
    else:
        source = asyncio.subprocess.PIPE if stdin else asyncio.subprocess.DEVNULL
        sink = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=source,
            stdout=sink,
            stderr=sink,
            start_new_session=True,
        )
    except OSError as error:
        on_close()
        if terminal is not None:
            os.close(terminal)
        raise CommandError(f"exec: {(error.strerror or '').lower()}", NOT_EXECUTABLE) from error
    finally:
        if outside is not None:
            os.close(outside)
    return ExecSession(process, terminal, on_close)


class ExecSession(CommandSession):
    """A session with an ``exec`` command. It owns the runtime's process and any terminal."""

    def __init__(
        self,
        process: asyncio.subprocess.Process,
        terminal: int | None,
        on_close: Callable[[], None],
    ) -> None:
        self._on_close = on_close
        self._process = process
        self._terminal = terminal
        self._output: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue(maxsize=1)
        """Pending output, as (stream name, data) pairs. Empty data marks the end of a stream."""
        pipes = {"stdout": process.stdout, "stderr": process.stderr}
        sources = {name: partial(pipe.read, MAX_INPUT) for name, pipe in pipes.items() if pipe}
        if terminal is not None:
            sources = {"stdout": partial(_read_terminal, terminal)}
        self._open_streams = len(sources)
        self._readers = [
            asyncio.create_task(self._copy(name, read)) for name, read in sources.items()
        ]

    async def __aiter__(self) -> AsyncIterator[tuple[str, bytes]]:
        while self._open_streams:
            stream, data = await self._output.get()
            if data:
                yield stream, data
            else:
                self._open_streams -= 1
        code = await self._process.wait()
        self.exit_code = 128 - code if code < 0 else code

    async def _copy(self, stream: str, read: Callable[[], Awaitable[bytes]]) -> None:
        while data := await read():
            await self._output.put((stream, data))
        await self._output.put((stream, b""))

    async def write_stdin(self, data: bytes) -> None:
        if self._terminal is not None:
            await _write_terminal(self._terminal, data)
        elif self._process.stdin is not None and not self._process.stdin.is_closing():
            with suppress(OSError):  # the command has closed its input
                self._process.stdin.write(data)
                await self._process.stdin.drain()

    async def close_stdin(self) -> None:
        if self._terminal is not None:
            await self.write_stdin(END_OF_TRANSMISSION)
        elif self._process.stdin is not None:
            self._process.stdin.close()

    async def resize(self, rows: int, columns: int) -> None:
        if self._terminal is not None:
            termios.tcsetwinsize(self._terminal, (rows, columns))
            await self.signal(signal.SIGWINCH)
            if self._process.returncode is None:
                _resize_command(self._process.pid, (rows, columns))

    async def signal(self, number: int) -> None:
        if self._process.returncode is None:
            self._process.send_signal(number)

    async def hang_up(self) -> None:
        commands = children(self._process.pid) if self._process.returncode is None else ()
        if commands:
            await asyncio.gather(*map(hang_up, commands))
        else:
            await super().hang_up()

    async def __aexit__(self, *_: object) -> None:
        """Detach from the command, closing its streams and hanging up its terminal."""
        self._on_close()
        for reader in self._readers:
            reader.cancel()
        await asyncio.wait(self._readers)  # the readers must stop before the terminal is closed
        if self._terminal is not None:
            os.close(self._terminal)
        # This kills the runtime's process, but not the command. It also closes the pipes, which
        # the command may still hold, and for which asyncio has no public method.
        self._process._transport.close()  # type: ignore[attr-defined]  # noqa: SLF001
        await self._process.wait()


def _resize_command(runtime: int, size: tuple[int, int]) -> None:
    """Resize an ``exec`` command's terminal directly, as crun 1.8 does not forward resizes."""
    with suppress(OSError, termios.error):  # it has ended, or has another input
        for pid in children(runtime):
            terminal = os.open(f"/proc/{pid}/fd/0", os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
            try:
                termios.tcsetwinsize(terminal, size)
            finally:
                os.close(terminal)


async def _read_terminal(terminal: int) -> bytes:
    """Read from a terminal. Return empty bytes once every process has closed it."""
    while True:
        try:
            return os.read(terminal, MAX_INPUT)
        except BlockingIOError:
            await readable(terminal)
        except OSError:
            return b""


async def _write_terminal(terminal: int, data: bytes) -> None:
    loop = asyncio.get_running_loop()
    while data:
        try:
            written = os.write(terminal, data)
            data = data[written:]
        except BlockingIOError:
            has_room = asyncio.Event()
            loop.add_writer(terminal, has_room.set)
            try:
                await has_room.wait()
            finally:
                loop.remove_writer(terminal)
        except OSError:
            return  # no process has it open any more
