"""Tests of the connection between a manager and the process that serves its port."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from manager.process.front import Front
from swarm.errors import HostError
from swarm.identity.certs import Credentials


async def test_the_end_of_the_front_is_noticed_while_it_has_unread_commands(
    manager: Credentials, tmp_path: Path
) -> None:
    """The kernel then reports a reset connection instead of its end."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours:
        listener = Front(ours).listener(
            directory=tmp_path, credentials=manager, listen=[("127.0.0.1", 0)]
        )
        running = asyncio.create_task(listener.run())
        await asyncio.sleep(0)  # it has sent its first command
        theirs.close()
        with pytest.raises(HostError, match="has ended"):
            async with asyncio.timeout(10):
                await running


async def test_the_end_of_the_front_is_noticed_when_a_command_is_sent(
    manager: Credentials, tmp_path: Path
) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    theirs.close()
    with ours:
        listener = Front(ours).listener(directory=tmp_path, credentials=manager, listen=[])
        with pytest.raises(HostError, match="has ended"):
            await listener.run()


async def test_the_manager_learns_that_the_front_is_busy(
    manager: Credentials, tmp_path: Path
) -> None:
    """It then knows that nodes may live although it does not hear them."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        listener = Front(ours).listener(
            directory=tmp_path, credentials=manager, listen=[("127.0.0.1", 0)]
        )
        told = asyncio.Queue[None]()
        listener.on_busy = lambda: told.put_nowait(None)
        running = asyncio.create_task(listener.run())
        async with asyncio.timeout(10):
            for _ in range(2):
                theirs.send(b"busy")
                await told.get()
            assert not running.done()
            running.cancel()
            theirs.send(b"stopped")
            await asyncio.wait({running})
