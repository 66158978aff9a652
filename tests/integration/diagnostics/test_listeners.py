"""What an agent reports about real sockets and their queues."""

import select
import socket
import struct
from contextlib import ExitStack

import pytest
from support.waiting import eventually

from agent.diagnostics import listeners
from swarm.reports.facts import MAX_LISTENERS


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def sockets_of(server):
    protocol = "tcp" if server.type == socket.SOCK_STREAM else "udp"
    wanted = protocol, server.getsockname()[1]
    return [sock for sock in listeners.own_listeners() if (sock.protocol, sock.port) == wanted]


def queue_of(server, condition):
    """Wait until the server's queue meets a condition, and return it."""
    found = eventually(
        lambda: listeners.queues(sockets_of(server)), lambda it: it and condition(it[0])
    )
    return found[0]


def connect(stack, server):
    return stack.enter_context(socket.create_connection(server.getsockname()[:2]))


@pytest.mark.parametrize(
    ("address", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)]
)
def test_a_queue_lists_the_connections_that_nobody_has_accepted(stack, address, family):
    server = stack.enter_context(socket.create_server((address, 0), family=family))
    other = stack.enter_context(socket.create_server((address, 0), family=family))
    assert listeners.queues(sockets_of(server)) == ()
    connect(stack, other)
    connect(stack, server)
    (first,) = queue_of(server, lambda it: it.length == 1).connections
    connect(stack, server)
    both = queue_of(server, lambda it: it.length == 2)
    assert (len(both.connections), both.has_losses) == (2, False)
    stack.enter_context(server.accept()[0])
    rest = queue_of(server, lambda it: it.length == 1)
    assert set(rest.connections) == set(both.connections) - {first}
    assert rest.taken > both.taken


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_client_that_has_given_up_stays_in_the_queue(stack, is_reset):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    client = connect(stack, server)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
    client.close()
    queue = queue_of(server, lambda it: it.has_losses)
    assert (queue.length, len(queue.connections)) == (1, 0 if is_reset else 1)


def test_a_long_queue_and_many_queues_are_abridged(stack, monkeypatch):
    monkeypatch.setattr(listeners, "MAX_CONNECTIONS", 1)
    servers = [
        stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        for _ in range(listeners.MAX_QUEUES + 1)
    ]
    for server in servers:
        connect(stack, server)
        connect(stack, server)
        assert queue_of(server, lambda it: it.length == 2).connections == ()
    listening = [sock for server in servers for sock in sockets_of(server)]
    assert len(listeners.queues(listening)) == listeners.MAX_QUEUES


def test_sockets_that_share_a_port_count_as_one(stack):
    first = stack.enter_context(socket.create_server(("127.0.0.1", 0), reuse_port=True))
    for _ in range(MAX_LISTENERS):
        stack.enter_context(socket.create_server(first.getsockname(), reuse_port=True))
    for _ in range(5):
        connect(stack, first)
    assert len(queue_of(first, lambda it: it.length == 5).connections) == 5
    assert [sock.waiting for sock in listeners.describe(sockets_of(first), {})] == [5]


@pytest.mark.parametrize("has_sock_diag", [True, False])
def test_reading_a_datagram_shortens_the_queue(stack, monkeypatch, has_sock_diag):
    if not has_sock_diag:
        monkeypatch.setattr("agent.linux.sockets._NETLINK_SOCK_DIAG", 31)  # no such protocol
    server = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    server.bind(("127.0.0.1", 0))
    server.sendto(b"a", server.getsockname())
    select.select([server], [], [], 30)
    one = queue_of(server, bool)
    server.sendto(b"b", server.getsockname())
    two = queue_of(server, lambda it: it.length > one.length)
    server.recv(1)
    assert queue_of(server, lambda it: it.length < two.length).taken > two.taken
    assert [sock.waiting for sock in listeners.describe(sockets_of(server), {})] == [0]


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_socket_that_is_bound_to_an_interface_has_its_addresses(stack, kind):
    server = stack.enter_context(socket.socket(type=kind))
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    server.bind(("", 0))
    if kind == socket.SOCK_STREAM:
        server.listen()
    found = {(sock.interface, sock.address) for sock in listeners.describe(sockets_of(server), {})}
    assert ("lo", "127.0.0.1") in found
    assert not found & {("lo", "0.0.0.0"), ("lo", "::1")}
