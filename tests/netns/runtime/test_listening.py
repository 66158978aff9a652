"""Which sockets show that a command serves."""

import socket

import pytest

from agent.tasks.listening import listening_versions, versions_by_port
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


def test_each_port_has_its_own_ip_versions(netns):
    with (
        in_netns(netns),
        socket.create_server(("", 80)),
        socket.create_server(("", 81), family=socket.AF_INET6),
    ):
        found = versions_by_port(netns, [("tcp", 80), ("tcp", 81), ("udp", 80)])
    assert found == {("tcp", 80): {4}, ("tcp", 81): {6}, ("udp", 80): set()}
