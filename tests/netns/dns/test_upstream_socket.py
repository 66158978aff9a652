"""The socket that leads from a container to a name server."""

import socket

import pytest

from agent.dns.redirect import ADDRESS, upstream_socket
from agent.linux.rtnetlink import loopback_up
from swarm.linux.netns import in_netns


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_only_the_engine_answers_from_inside_the_container(netns, kind):
    def exchange(address, seconds):
        with socket.socket(type=kind) as server, upstream_socket(netns, kind, address) as client:
            server.bind((address, 53))
            if kind == socket.SOCK_STREAM:
                server.listen()
            client.settimeout(seconds)
            client.connect((address, 53))
            if kind == socket.SOCK_DGRAM:
                server.sendto(b"reply", client.getsockname())
                assert client.recv(9) == b"reply"

    with in_netns(netns):
        loopback_up()
        exchange(ADDRESS, 30)
        with pytest.raises(TimeoutError):
            exchange("127.0.0.53", 0.1)
