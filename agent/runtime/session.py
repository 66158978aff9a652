"""Sessions with a command in a container: its own command through ``conmon``, or one run by ``exec``."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import socket
import struct
import termios
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from agent.linux.descriptors import lifted
from agent.runtime.bundle import NOT_EXECUTABLE
from agent.runtime.spec import CommandError
from swarm.errors import UnavailableError

MAX_PACKET: Final = 8193
"""Bytes of a packet from conmon: one for the stream, then output."""
MAX_INPUT: Final = 32_768
"""Bytes that conmon reads at once."""

_STREAMS: Final = {2: "stdout", 3: "stderr"}
_END_OF_TRANSMISSION: Final = b"\x04"


class CommandSession(ABC):
    """Iterate over it for the output. Iteration ends with the command, and then ``exit_code`` is set.

    The command waits while nobody reads, so close a session that is no longer needed.
    """

    def __init__(self) -> None:
        self.exit_code: int | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    @abstractmethod
    def __aiter__(self) -> AsyncIterator[tuple[str, bytes]]:
        """Yield (``"stdout"`` or ``"stderr"``, data); a terminal's output is all stdout."""

    async def wait(self) -> int:
        """Read and discard the output up to the end, and return the exit code."""
        async for _ in self:
            pass
        assert self.exit_code is not None  # noqa: S101  # set when iteration ends
        return self.exit_code

    @abstractmethod
    async def write_stdin(self, data: bytes) -> None: ...

    @abstractmethod
    async def close_stdin(self) -> None:
        """End the input. A terminal gets the end-of-file character."""

    @abstractmethod
    async def resize(self, rows: int, columns: int) -> None: ...

    @abstractmethod
    async def signal(self, number: int) -> None: ...

    @abstractmethod
    async def close(self) -> None: ...


class AttachSession(CommandSession):
    """Attached to a container's own command.

    Args:
        bundle: the container's directory; no socket is there if the command could not be executed.
        tty: the command has a terminal.
        ended: waits for the container's end and returns its exit code.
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
        super().__init__()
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
            await self.write_stdin(_END_OF_TRANSMISSION)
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

    async def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class ExecSession(CommandSession):
    """Attached to an additional command, run by a runtime process that this session owns."""

    def __init__(self, on_close: Callable[[], None]) -> None:
        super().__init__()
        self._on_close = on_close
        self._closed = False
        self._process: asyncio.subprocess.Process | None = None
        self._terminal = -1
        self._output: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue(maxsize=1)
        """Name of a stream and its data; empty at its end."""
        self._open_streams = 0
        self._readers: list[asyncio.Task[None]] = []

    async def run(
        self, command: Sequence[str], *, stdin: bool, tty: bool, size: tuple[int, int]
    ) -> None:
        """Start the command.

        Raises:
            CommandError: the command line is too long.
        """
        outside = -1
        if tty:
            self._terminal, outside = os.openpty()
            os.set_blocking(self._terminal, False)
            if all(size):
                await self.resize(*size)
        pipe, null = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
        try:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=outside if tty else pipe if stdin else null,
                stdout=outside if tty else pipe,
                stderr=outside if tty else pipe,
                start_new_session=True,
            )
        except OSError as error:
            await self.close()
            raise CommandError(f"exec: {(error.strerror or '').lower()}", NOT_EXECUTABLE) from error
        finally:
            if tty:
                os.close(outside)
        self._read_streams()

    async def __aiter__(self) -> AsyncIterator[tuple[str, bytes]]:
        assert self._process is not None  # noqa: S101
        while self._open_streams:
            stream, data = await self._output.get()
            if data:
                yield stream, data
            else:
                self._open_streams -= 1
        code = await self._process.wait()
        self.exit_code = 128 - code if code < 0 else code

    def _read_streams(self) -> None:
        """Begin to read the command's output, until :meth:`close`."""
        assert self._process is not None  # noqa: S101
        if self._terminal >= 0:
            sources = {"stdout": self._read_terminal}
        else:
            assert self._process.stdout is not None  # noqa: S101
            assert self._process.stderr is not None  # noqa: S101
            out, err = self._process.stdout, self._process.stderr
            sources = {"stdout": lambda: out.read(MAX_INPUT), "stderr": lambda: err.read(MAX_INPUT)}
        self._open_streams = len(sources)
        self._readers = [
            asyncio.ensure_future(self._copy(stream, read)) for stream, read in sources.items()
        ]

    async def _copy(self, stream: str, read: Callable[[], Awaitable[bytes]]) -> None:
        while data := await read():
            await self._output.put((stream, data))
        await self._output.put((stream, b""))

    async def _read_terminal(self) -> bytes:
        """Read from the terminal; empty once no process has it open any more."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                return os.read(self._terminal, MAX_INPUT)
            except BlockingIOError:
                readable = asyncio.Event()
                loop.add_reader(self._terminal, readable.set)
                try:
                    await readable.wait()
                finally:
                    loop.remove_reader(self._terminal)
            except OSError:
                return b""

    async def write_stdin(self, data: bytes) -> None:
        if self._terminal >= 0:
            await asyncio.to_thread(_write_all, self._terminal, data)
            return
        assert self._process is not None  # noqa: S101
        if self._process.stdin is not None:
            try:
                self._process.stdin.write(data)
                await self._process.stdin.drain()
            except OSError:
                return  # the command has closed its input

    async def close_stdin(self) -> None:
        if self._terminal >= 0:
            await self.write_stdin(_END_OF_TRANSMISSION)
        elif self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    async def resize(self, rows: int, columns: int) -> None:
        if self._terminal >= 0:
            fcntl.ioctl(
                self._terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0)
            )
            if self._process is not None:
                await self.signal(signal.SIGWINCH)

    async def signal(self, number: int) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(number)

    async def close(self) -> None:
        """Detach. The command loses its streams, and its terminal hangs up."""
        for reader in self._readers:
            reader.cancel()
        if self._readers:
            await asyncio.wait(self._readers)  # they use the terminal until then
        if self._terminal >= 0:
            os.close(self._terminal)
            self._terminal = -1
        if self._process is not None and self._process.returncode is None:
            self._process.kill()  # the runtime's process, not the command
            await self._process.wait()
        if not self._closed:
            self._closed = True
            self._on_close()


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            os.set_blocking(descriptor, True)
