"""Makes the clients of TCP connections send a packet, so that they learn if their server is gone.

A valid reset needs the connection's exact sequence number, which this node does not know. But a
client answers a SYN with a *challenge ACK* that contains it. A server that knows the connection
ignores this ACK, and any other receiver replies with a valid reset.

The SYN is sent as a SYN-ACK, because connection tracking lets that pass as a retransmission.

Source: RFC 5961, section 4; RFC 9293, section 3.10.7; Linux ``nf_conntrack_proto_tcp.c``.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Collection
from typing import Final

from agent.linux.conntrack import TcpTuple
from agent.linux.rtnetlink import FAMILY
from swarm.linux.userns import set_buffer

_SYN_ACK: Final = 0x12
_HOP_LIMIT: Final = 64
_SEND_BUFFER: Final = 16 << 20
"""Size of the socket's buffer, in which packets wait while their next hop is resolved."""


def send(connections: Collection[TcpTuple]) -> None:
    """Challenge the clients of connections, from the calling thread's network namespace.

    Each tuple has the client first, and then the address and port to which it has connected.
    """
    for version in {client.version for client, *_ in connections}:
        with socket.socket(FAMILY[version], socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
            sock.setblocking(False)
            set_buffer(sock, socket.SO_SNDBUF, _SEND_BUFFER)
            for connection in connections:
                client = connection[0]
                if client.version == version:
                    with contextlib.suppress(OSError):  # The client is unreachable.
                        sock.sendto(_packet(connection), (str(client), 0))


def _packet(connection: TcpTuple) -> bytes:
    client, client_port, server, port = connection
    addresses = server.packed + client.packed
    segment = struct.pack("!HH8xBB6x", port, client_port, 5 << 4, _SYN_ACK)
    total = int.from_bytes(addresses + segment) + socket.IPPROTO_TCP + len(segment)
    segment = segment[:16] + (-total % 0xFFFF).to_bytes(2) + segment[18:]
    if client.version == 4:  # The kernel fills in the length and the header's checksum.
        header = struct.pack("!B7xBB2x", 0x45, _HOP_LIMIT, socket.IPPROTO_TCP)
    else:
        header = struct.pack("!IHBB", 6 << 28, len(segment), socket.IPPROTO_TCP, _HOP_LIMIT)
    return header + addresses + segment
