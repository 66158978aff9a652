"""Connections do not wait for TCP's backoff after a partition.

A socket filter drops the packets.
"""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct

import pytest
from support.waiting import until

from manager.process import raft_links
from swarm.api.overswarm.v1 import raft_pb2
from swarm.net import dialer as dialer_module
from swarm.net.dialer import DialError
from swarm.net.relay import TlsConnection
from swarm.net.sockets import listen_tcp
from swarm.net.tls import RAFT_PROTOCOL, server_context

SO_ATTACH_FILTER, SO_DETACH_FILTER, BPF_RET = 26, 27, 6

pytestmark = pytest.mark.long


def drop_packets(sock):
    program = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RET, 0, 0, 0))
    option = struct.pack("HP", 1, ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, option)


async def accept(listener, credentials):
    sock, _ = await asyncio.get_running_loop().sock_accept(listener)
    context = server_context(credentials)
    context.set_alpn_protocols([RAFT_PROTOCOL])
    connection = TlsConnection(context, server_side=True)
    await connection.adopt(sock)
    await connection.handshake(30)
    return connection


async def test_a_raft_stream_ends_when_nothing_is_acknowledged(dial, manager, monkeypatch):
    """Its writes succeed meanwhile, because they fit into the kernel's buffer."""
    monkeypatch.setattr(raft_links, "ACK_SECONDS", 0.5)
    (listener,) = listen_tcp("127.0.0.1", 0)
    target = f"127.0.0.1:{listener.getsockname()[1]}"

    async def send_heartbeats(write):
        for _ in range(300):
            await write(raft_pb2.RaftMessage())
            await asyncio.sleep(0.1)

    with listener:
        accepting = asyncio.create_task(accept(listener, manager))
        async with (
            dial(manager) as dialer,
            raft_links.open_stream(dialer, target) as write,
        ):
            peer = await accepting
            drop_packets(peer.transport.get_extra_info("socket"))
            with pytest.raises(ConnectionResetError):
                await send_heartbeats(write)
            peer.abort()


async def test_a_silent_address_is_tried_with_new_connections(dial, manager, monkeypatch):
    attempts = []

    def timeouts():
        for seconds in (0.1, 0.1, 30):
            attempts.append(seconds)
            yield seconds

    (listener,) = listen_tcp("127.0.0.1", 0)
    target = f"127.0.0.1:{listener.getsockname()[1]}"
    with listener:
        drop_packets(listener)
        async with dial(manager) as dialer:
            monkeypatch.setattr(dialer_module, "CONNECT_TIMEOUTS", (0.1,))
            with pytest.raises(DialError, match=target):
                await dialer.connect(target, RAFT_PROTOCOL)
            monkeypatch.setattr(dialer_module, "CONNECT_TIMEOUTS", timeouts())
            connecting = asyncio.create_task(dialer.connect(target, RAFT_PROTOCOL))
            await until(lambda: len(attempts) == 3)
            listener.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
            peer = await accept(listener, manager)
            (await connecting).abort()
            peer.abort()


async def test_a_host_that_accepts_connections_is_not_called_unreachable(
    dial, manager, monkeypatch
):
    monkeypatch.setattr(dialer_module, "HANDSHAKE_TIMEOUT", 0.1)
    (listener,) = listen_tcp("127.0.0.1", 0)
    target = f"127.0.0.1:{listener.getsockname()[1]}"
    async with dial(manager) as dialer:
        with listener:
            with pytest.raises(DialError, match="accepts connections") as silent:
                await dialer.connect(target, RAFT_PROTOCOL)
            drop_packets(listener)
            monkeypatch.setattr(dialer_module, "CONNECT_TIMEOUTS", (0.1,))
            with pytest.raises(DialError, match="is the address right") as filtered:
                await dialer.connect(target, RAFT_PROTOCOL)
        with pytest.raises(DialError, match="refused") as refused:
            await dialer.connect(target, RAFT_PROTOCOL)
    assert [caught.value.was_accepted for caught in (silent, filtered, refused)] == [1, 0, 0]


async def test_the_dialer_tells_a_silent_host_from_a_manager_that_does_not_read(dial, manager):
    (listener,) = listen_tcp("127.0.0.1", 0)
    target = f"127.0.0.1:{listener.getsockname()[1]}"
    with listener:
        async with dial(manager) as dialer:
            _, client = await asyncio.open_unix_connection(dialer.route(target)[len("unix:") :])
            peer = await accept(listener, manager)
            sock = peer.transport.get_extra_info("socket")
            drop_packets(sock)
            client.write(b"lost")
            await until(lambda: dialer.is_retransmitting(target))
            assert not dialer.is_retransmitting("127.0.0.1:1")
            sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
            await until(lambda: not dialer.is_retransmitting(target))
            client.close()
            peer.abort()
