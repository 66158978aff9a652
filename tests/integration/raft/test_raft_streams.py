"""Raft's messages on a connection."""

from __future__ import annotations

import asyncio
import socket

import pytest

from manager.raft.codec import from_wire_untrusted
from manager.raft.streams import MAX_MESSAGE_BYTES, read_untrusted
from swarm.errors import WireError
from swarm.net.relay import RelayConnection


@pytest.mark.parametrize("data", [bytes(4), b"\0\0\0\1\xff", (MAX_MESSAGE_BYTES + 1).to_bytes(4)])
async def test_a_malformed_message_is_a_wire_error(data: bytes) -> None:
    """Any other error would end the manager."""
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    with pytest.raises(WireError):
        from_wire_untrusted(await anext(read_untrusted(reader)))


@pytest.mark.parametrize("reads", [True, False])
async def test_a_sender_waits_until_the_peer_reads_or_closes(reads: bool) -> None:
    ours, theirs = socket.socketpair()
    connection = RelayConnection()
    await connection.adopt(ours)
    with theirs:
        await connection.send(bytes(MAX_MESSAGE_BYTES))
        sending = asyncio.create_task(connection.send(b"x"))
        await asyncio.sleep(0)
        assert not sending.done()
        if reads:
            data = await asyncio.to_thread(theirs.recv, MAX_MESSAGE_BYTES + 1, socket.MSG_WAITALL)
            assert data.endswith(b"x")
            await sending
        else:
            theirs.close()
            with pytest.raises(ConnectionResetError):
                await sending
    connection.abort()
    await connection.closed
