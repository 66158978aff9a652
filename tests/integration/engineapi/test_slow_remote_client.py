"""The end of a response reaches a remote client that reads it late."""

import asyncio
import socket

from swarm.net import relay


async def test_a_patient_relay_delivers_its_last_bytes(monkeypatch):
    monkeypatch.setattr(relay, "CLOSE_TIMEOUT", 0)
    client, outer_socket = socket.socketpair()
    server, inner_socket = socket.socketpair()
    outer_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    response = bytes(relay.WRITE_HIGH // 2)
    with server:
        server.sendall(response)
    outer, inner = relay.RelayConnection(), relay.RelayConnection()
    await outer.adopt(outer_socket)
    await inner.adopt(inner_socket)
    relaying = asyncio.create_task(relay.relay(outer, inner, is_patient=True))
    await inner.closed
    await asyncio.wait({relaying}, timeout=0.05)  # The client is slower than the timeout.
    reader, writer = await asyncio.open_unix_connection(sock=client)
    assert await reader.read() == response
    writer.close()
    await relaying
