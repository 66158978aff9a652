"""Which sockets show that a command serves."""

import socket

import pytest

from agent.tasks.listening import listening_versions
from swarm.linux.netns import in_netns


@pytest.mark.parametrize(
    ("protocol", "port", "published", "versions"),
    [
        ("tcp", 80, (), {4}),
        ("tcp", 9090, {("tcp", 80)}, set()),
        ("udp", 53, (), {4}),
        ("udp", 0, (), set()),
        ("udp", 51820, {("udp", 51820)}, {4}),
    ],
)
def test_clients_and_side_ports_do_not_count(netns, protocol, port, published, versions):
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with in_netns(netns), socket.socket(type=kind) as sock:
        sock.bind(("", port))
        if protocol == "tcp":
            sock.listen()
        assert listening_versions(netns, published) == versions
