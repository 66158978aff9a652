"""Sockets in the tables of ``/proc/net``."""

from __future__ import annotations

import os
import socket
import sys
from ipaddress import ip_address

import pytest

from agent.linux.sockets import Listener, listeners, parse

TABLE = """  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1
   1: 0200000A:0016 0300000A:9C40 01 00000000:00000000 00:00000000 00000000     0        0 4712 1
   2: 0200000A:0017 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4713 1
garbage
"""  # noqa: E501
TABLE6 = """  sl  local_address
   0: 000080FE00000000FF005450B8C20DFE:0050 00:0 07 0:0 0:0 0 0 0 4713 1
"""


@pytest.mark.skipif(sys.byteorder != "little", reason="the table depends on the byte order")
def test_only_sockets_without_a_peer_are_listeners() -> None:
    """The kernel lists TCP's first, so the rest of the table is not read."""
    assert list(parse(TABLE.splitlines(), "tcp")) == [
        Listener(protocol="tcp", ip=ip_address("127.0.0.1"), port=8080, inode="4711")
    ]
    ((found),) = parse(TABLE6.splitlines(), "udp", "07")
    assert (str(found.ip), found.port) == ("fe80::5054:ff:fe0d:c2b8", 80)


@pytest.mark.parametrize("has_sock_diag", [True, False])
def test_the_kernels_own_tables(has_sock_diag, monkeypatch) -> None:
    if not has_sock_diag:
        monkeypatch.setattr("agent.linux.sockets._NETLINK_SOCK_DIAG", 31)  # no such protocol
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp,
        socket.create_server(("::1", 0), family=socket.AF_INET6) as tcp6,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
        socket.create_connection(tcp.getsockname()) as client,
    ):
        udp.bind(("127.0.0.1", 0))
        found = set(listeners())
        for protocol, each in (("tcp", tcp), ("tcp", tcp6), ("udp", udp), ("tcp", client)):
            (ip, port, *_), inode = each.getsockname(), str(os.fstat(each.fileno()).st_ino)
            listener = Listener(protocol=protocol, ip=ip_address(ip), port=port, inode=inode)
            assert (listener in found) == (each is not client)
