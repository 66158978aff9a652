"""Limits on streams: unknown hosts and stalled members keep nobody out."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from support.gossip.service import LOOPS, Service, cluster, keys, run, start
from support.waiting import until

from agent.gossip.streams import (
    LARGE,
    MAX_LARGE_FRAMES,
    MAX_STREAMS,
    MAX_STREAMS_PER_HOST,
    MAX_UNREAD_UNKNOWN,
)
from agent.gossip.swim.security import FRAME_HEADER_SIZE, GossipKeyring
from agent.gossip.swim.wire import Ping, UserMessage, encode_stream

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def connect(service: Service, source: str) -> Connection:
    return await asyncio.open_connection(*service.address, local_addr=(source, 0))


async def begin_large_frames(service: Service, sources: list[str]) -> list[Connection]:
    """Send the beginning of a large frame from each source, and no more."""
    connections = [await connect(service, source) for source in sources]
    for _, writer in connections:
        writer.write(b"\x0a" + (LARGE * 4).to_bytes(4, "big") + bytes(64))
    return connections


def close(connections: list[Connection]) -> None:
    for _, writer in connections:
        writer.close()


async def idle_connections_use_up_the_share_of_their_host_only() -> None:
    async with cluster("127.0.0.1", "127.0.0.2") as (first, second):
        held = [await connect(first, "127.0.0.9") for _ in range(MAX_STREAMS_PER_HOST + 1)]
        assert await held[-1][0].read() == b""  # one too many
        second.put("large", bytes(5000))  # is sent over a stream
        await until(lambda: "large" in first.entries())
        close(held)


async def silent_unknown_hosts_keep_nobody_out() -> None:
    async with cluster("127.0.0.1", "127.0.0.2") as (first, second):
        streams = first.gossip._streams
        held = [
            await connect(first, f"127.0.2.{index // 4 + 1}")
            for index in range(MAX_STREAMS + MAX_UNREAD_UNKNOWN)
        ]
        await until(lambda: len(streams._unread_unknown) == MAX_UNREAD_UNKNOWN)
        assert await held[0][0].read() == b""  # the oldest ones were closed
        second.put("large", bytes(150_000))
        await until(lambda: "large" in first.entries())
        async with asyncio.TaskGroup() as group:
            late = start(group, "127.0.0.3", first.address[1], [first.address])
            await until(lambda: len(late.gossip.members()) == 3)
            late.task.cancel()
        assert first.gossip.stats().refused["streams_full"] >= MAX_STREAMS
        close(held)


async def large_frames_of_unknown_hosts_delay_no_member() -> None:
    async with cluster("127.0.0.1", "127.0.0.2") as (first, second):
        streams = first.gossip._streams
        sources = [f"127.0.1.{index + 1}" for index in range(MAX_LARGE_FRAMES + 2)]
        held = await begin_large_frames(first, sources)
        await until(lambda: streams._large_users[""] == len(held))
        assert not streams._large_frames.locked()
        for index in range(14):
            second.put(f"large-{index}", bytes(200_000))
        await until(lambda: len(first.entries()) == 14)
        close(held)
        await until(lambda: not streams._large_locks)


async def large_frames_of_one_member_delay_no_other() -> None:
    async with cluster("127.0.0.1", "127.0.0.2", "127.0.0.3") as (first, second, _):
        streams = first.gossip._streams
        held = await begin_large_frames(first, ["127.0.0.3"] * (MAX_LARGE_FRAMES + 2))
        await until(lambda: streams._large_users["127.0.0.3"] == len(held))
        assert not streams._large_frames.locked()
        for index in range(8):
            second.put(f"large-{index}", bytes(200_000))
        await until(lambda: len(first.entries()) == 8)
        close(held)


async def large_frames_are_read_a_few_at_a_time() -> None:
    async with cluster("127.0.0.1") as (service,):
        streams = service.gossip._streams
        sources = [f"127.0.3.{index + 1}" for index in range(MAX_LARGE_FRAMES + 2)]
        service.gossip.set_seeds([(source, service.address[1]) for source in sources])
        keyring, message = GossipKeyring(keys(5)), encode_stream(UserMessage(body=bytes(LARGE)))
        frames = [
            keyring.encrypt_frame(message, bytes(11) + bytes((index,)))
            for index in range(len(sources))
        ]
        held = [await connect(service, source) for source in sources]
        for (_, writer), frame in zip(held, frames, strict=True):
            writer.write(frame[: LARGE // 2])
        await until(
            lambda: len(streams._large_locks) == len(held) and streams._large_frames.locked()
        )
        before = streams.traffic["stream_bytes_received"]
        for (_, writer), frame in zip(held, frames, strict=True):
            writer.write(frame[LARGE // 2 :])
        await until(lambda: not streams._large_locks)
        received = streams.traffic["stream_bytes_received"] - before
        assert received == sum(len(frame) - FRAME_HEADER_SIZE for frame in frames)
        close(held)


async def exchange(service: Service, data: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*service.address)
    writer.write(data)
    writer.write_eof()
    reply = await reader.read()
    writer.close()
    return reply


async def rejected_streams_are_counted_by_reason() -> None:
    async with cluster("127.0.0.1") as (service,):
        foreign, keyring = GossipKeyring(keys(50)), GossipKeyring(keys(5))
        ping = encode_stream(Ping(seq_no=9, node=service.gossip.node_name))
        frame = keyring.encrypt_frame(ping, bytes(12))
        assert await exchange(service, b"GET / HTTP/1.1\r\n\r\n") == b""
        assert await exchange(service, foreign.encrypt_frame(ping, bytes(12))) == b""
        assert await exchange(service, frame[:-1]) == b""
        assert await exchange(service, keyring.encrypt_frame(b"\x63", bytes(range(12)))) == b""
        reply = await exchange(service, frame)
        assert keyring.decrypt_untrusted(reply[5:], reply[:5])
        assert await exchange(service, frame) == b""
        refused = service.gossip.stats().refused
        assert refused == {"undecryptable": 2, "unfinished": 1, "malformed": 1, "replayed": 1}


async def malformed_input_is_survived() -> None:
    async with cluster("127.0.0.1", "127.0.0.2") as (first, second):
        for data in (b"\x0a\xff\xff\xff\xff", b"\x0a\x00\x00\x00\x40" + bytes(64), b""):
            assert await exchange(first, data) == b""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for data in (b"", b"\x01", bytes(1400)):
                sock.sendto(data, first.address)
        await until(lambda: first.gossip.stats().refused.get("undecryptable", 0) >= 4)
        second.put("k", b"v")
        await until(lambda: first.entries() == {"k": b"v"})


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    "scenario",
    [
        idle_connections_use_up_the_share_of_their_host_only,
        silent_unknown_hosts_keep_nobody_out,
        large_frames_of_unknown_hosts_delay_no_member,
        large_frames_of_one_member_delay_no_other,
        large_frames_are_read_a_few_at_a_time,
        rejected_streams_are_counted_by_reason,
        malformed_input_is_survived,
    ],
    ids=lambda scenario: scenario.__name__,
)
def test_streams(scenario: Callable[[], Coroutine[Any, Any, None]], loop: Any) -> None:
    run(scenario, loop)
