"""Frames Raft messages for a byte stream, with a four-byte, big-endian length prefix."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from google.protobuf.message import DecodeError

from manager.raft.config import MAX_ENTRY_BYTES
from swarm.api.overswarm.v1 import raft_pb2
from swarm.errors import WireError

MAX_MESSAGE_BYTES: Final = 2 * MAX_ENTRY_BYTES
_SIZE_BYTES: Final = 4


def frame(message: raft_pb2.RaftMessage) -> bytes:
    """Serialize a Raft message with its length prefix."""
    data = message.SerializeToString()
    return len(data).to_bytes(_SIZE_BYTES) + data


async def read_untrusted(reader: asyncio.StreamReader) -> AsyncIterator[raft_pb2.RaftMessage]:
    """Yield messages until the stream ends.

    Raises:
        WireError: a message is too large or malformed.
    """
    try:
        while True:
            size = int.from_bytes(await reader.readexactly(_SIZE_BYTES))
            if size > MAX_MESSAGE_BYTES:
                raise WireError(
                    f"a Raft message has {size} bytes; the limit is {MAX_MESSAGE_BYTES}"
                )
            yield raft_pb2.RaftMessage.FromString(await reader.readexactly(size))
    except (asyncio.IncompleteReadError, OSError):
        return
    except DecodeError as error:
        raise WireError("the stream does not contain Raft messages") from error
