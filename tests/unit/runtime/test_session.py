"""Input and output of a command that ``exec`` runs, here without a container."""

import signal

import pytest

from agent.runtime.session import execute
from agent.runtime.spec import CommandError


async def test_pipes_carry_both_streams_and_the_exit_code():
    closed, command = [], ["sh", "-c", "cat; echo two >&2; exit 3"]
    async with await execute(
        command, stdin=True, tty=False, size=(0, 0), on_close=lambda: closed.append(True)
    ) as session:
        await session.write_stdin(b"one\n")
        await session.close_stdin()
        assert {name: data async for name, data in session} == {
            "stdout": b"one\n",
            "stderr": b"two\n",
        }
    assert (session.exit_code, closed) == (3, [True])


async def test_a_terminal_has_its_size_and_a_signal_ends_the_command():
    command, seen = ["sh", "-c", "stty size; exec sleep 60"], b""
    async with await execute(
        command, stdin=True, tty=True, size=(24, 81), on_close=list
    ) as session:
        async for _, data in session:
            seen += data
            if seen == b"24 81\r\n":
                await session.signal(signal.SIGTERM)
    assert session.exit_code == 128 + signal.SIGTERM


async def test_a_command_that_cannot_start_does_not_count_as_open():
    closed = []
    with pytest.raises(CommandError, match="no such file"):
        await execute(
            ["/no/such"], stdin=False, tty=True, size=(0, 0), on_close=lambda: closed.append(True)
        )
    assert closed == [True]
