"""Two multiplexers that are joined by real pipes."""

import os
import select
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarm.ssh.multiplexer import MAX_PAYLOAD, WINDOW, Multiplexer


class Link:
    """A client's and a server's end, and the server's side of each connection."""

    def __init__(self):
        # Closing a pipe under a thread could hand its descriptor to another test, so use sockets,
        # which can be shut down instead.
        self.wire = socket.socketpair()
        self.accepted = {}
        self.sockets = []
        near, far = (end.fileno() for end in self.wire)
        self.client = Multiplexer(near, near)
        self.server = Multiplexer(far, far, self.connect)
        for end in (self.client, self.server):
            threading.Thread(target=end.run, daemon=True).start()

    def connect(self, target):
        if target not in self.accepted:
            raise ConnectionRefusedError
        return self.accepted.pop(target)

    def open(self, target, *, is_served=True):
        """Return both ends of a new connection."""
        client, near = socket.socketpair()
        server, far = socket.socketpair()
        if is_served:
            self.accepted[target] = far
        self.client.open(target, near)
        client.settimeout(30)
        server.settimeout(30)
        self.sockets += [client, server, far]
        return client, server


@pytest.fixture
def link():
    link = Link()
    yield link
    for connection in link.sockets:
        connection.close()
    for end in link.wire:
        end.shutdown(socket.SHUT_RDWR)
        end.detach()


def read_all(connection):
    with connection.makefile("rb") as stream:
        return stream.read()


def send_all(connection, data):
    connection.sendall(data)
    connection.shutdown(socket.SHUT_WR)


def test_streams_carry_more_than_a_window_in_both_directions_at_once(link):
    ends = [end for name in "abc" for end in link.open(name)]
    data = [os.urandom(2 * WINDOW + number) for number in range(len(ends))]
    with ThreadPoolExecutor(2 * len(ends)) as pool:
        received = pool.map(read_all, ends)
        list(pool.map(send_all, ends, data))
        assert list(received) == [data[number ^ 1] for number in range(len(ends))]


def test_the_answer_arrives_after_the_request_has_ended(link):
    client, server = link.open("a")
    send_all(client, b"question")
    assert read_all(server) == b"question"
    send_all(server, b"answer")
    assert read_all(client) == b"answer"


def test_a_client_that_does_not_read_holds_up_only_its_own_server(link):
    _, flooding = link.open("slow")
    flooding.settimeout(0.3)
    with pytest.raises(TimeoutError):
        flooding.sendall(bytes(3 * WINDOW))
    client, server = link.open("other")
    send_all(server, b"answer")
    assert read_all(client) == b"answer"


def test_a_refused_connection_ends_at_once(link):
    client, _ = link.open("absent", is_served=False)
    assert client.recv(1) == b""
    with pytest.raises(BrokenPipeError):
        client.sendall(bytes(3 * WINDOW))


def test_a_server_that_refuses_an_upload_can_still_say_why(link):
    client, server = link.open("a")
    server.sendall(b"too large")
    server.close()
    with pytest.raises(BrokenPipeError):
        client.sendall(bytes(3 * WINDOW))
    assert client.recv(100) == b"too large"


def test_a_server_notices_that_its_client_is_gone(link):
    client, server = link.open("logs")
    client.close()
    with pytest.raises(BrokenPipeError):
        server.sendall(bytes(3 * WINDOW))


def test_a_quiet_server_is_disconnected_once_its_client_is_gone(link):
    client, server = link.open("logs")
    client.close()
    server.sendall(b"one line")
    hang_up = select.poll()
    hang_up.register(server, select.POLLHUP)
    assert hang_up.poll(10_000)


def test_the_server_cannot_open_a_stream_to_the_client(link):
    near, far = socket.socketpair()
    link.sockets += [near, far]
    link.server._numbers = iter([99])
    link.server.open("a", far)
    client, server = link.open("a")
    send_all(server, b"later")
    assert read_all(client) == b"later"
    assert 99 not in link.client._streams


def run_alone(data, **settings):
    """Run a multiplexer whose peer sends some data, and then stays silent."""
    near, far = socket.socketpair()
    try:
        far.sendall(data)
        Multiplexer(near.fileno(), near.fileno(), **settings).run()
    finally:
        near.shutdown(socket.SHUT_RDWR)
        near.detach()
        far.close()


def test_a_silent_peer_is_given_up():
    with pytest.raises(TimeoutError, match="nothing has arrived"):
        run_alone(b"", silence=0.05)


def test_an_idle_end_keeps_sending():
    near, far = socket.socketpair()
    with far:
        end = Multiplexer(near.fileno(), near.fileno(), silence=0.06)
        threading.Thread(target=end._send_heartbeats, daemon=True).start()
        assert far.recv(27, socket.MSG_WAITALL) == bytes(27)
    near.detach()


@pytest.mark.parametrize(
    "data", [b"Welcome to the server\n", struct.pack("!BII", 2, 1, MAX_PAYLOAD + 1)]
)
def test_other_output_is_not_taken_for_frames(data):
    with pytest.raises(ConnectionError, match="not Overswarm's"):
        run_alone(data)
