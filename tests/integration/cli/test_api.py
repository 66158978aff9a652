"""The commands' client for the Docker API, against a server that misbehaves."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET
from swarm.errors import NotFoundError, UnavailableError
from swarm.process.daemon_socket import DaemonUnreachableError
from swarmctl.cli.api import Api

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


class Server:
    def __init__(self, directory, pool, listener):
        self.directory = directory
        self.api = Api(f"unix://{directory / DAEMON_SOCKET}")
        self._pool = pool
        self._listener = listener

    def accept(self, data):
        """Have the next connection answered once its head is read. The future gives the socket."""

        def answer():
            connection, _ = self._listener.accept()
            with connection.makefile("rb") as request:
                while request.readline().strip():
                    pass
            connection.sendall(data)
            return connection

        return self._pool.submit(answer)

    def answer(self, data):
        self.accept(data).add_done_callback(lambda done: done.result().close())


@pytest.fixture
def server(tmp_path_factory):
    directory = tmp_path_factory.mktemp("api")
    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as pool:
        listener.bind(str(directory / DOCKER_SOCKET))
        listener.listen()
        listener.settimeout(30)
        yield Server(directory, pool, listener)


def test_several_responses_keep_their_order_however_they_are_framed(server):
    server.answer(OK + b"Content-Length: 3\r\n\r\n[1]")
    server.answer(CHUNKED + b"1\r\n[\r\n2\r\n2]\r\n0\r\n\r\n")
    server.answer(OK + b"\r\n[3]")
    assert server.api.get("/a", "/b", "/c") == [[1], [2], [3]]


@pytest.mark.parametrize(
    "data", [OK + b"Content-Length: 9\r\n\r\n12", CHUNKED + b"2\r\n12\r\n", OK + b"\r\n[", b"?\r\n"]
)
def test_a_cut_response_is_an_error(server, data):
    server.answer(data)
    with pytest.raises(UnavailableError, match="response is incomplete"):
        server.api.get("/a")


def test_a_connection_that_ends_without_a_response_is_explained(server):
    server.answer(b"")
    with pytest.raises(DaemonUnreachableError):
        server.api.get("/a")
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.bind(str(server.directory / DAEMON_SOCKET))
        daemon.listen()
        server.answer(b"")
        with pytest.raises(UnavailableError, match="without responding"):
            server.api.get("/a")


def test_a_silent_server_is_an_error(server):
    with pytest.raises(UnavailableError, match="not responding"):
        server.api.post("/a", timeout=0.05)


def test_a_refusal_arrives_although_the_body_was_not_read(server):
    server.answer(
        b'HTTP/1.1 404 Not Found\r\nContent-Length: 28\r\n\r\n{"message": "no such thing"}'
    )
    with pytest.raises(NotFoundError, match="no such thing"):
        server.api.call("POST", "/a", "x" * (4 << 20))


@pytest.mark.parametrize("end", [b"", b"5\r\nab", b"0\r\n\r\n"])
def test_a_stream_gives_each_line_at_once_and_reports_a_cut(server, end):
    accepted = server.accept(CHUNKED + b"2\r\na\n\r\n")
    with server.api.stream("/a") as stream:
        with accepted.result() as connection:
            assert stream.readline() == b"a\n"
            connection.sendall(end)
        if end.startswith(b"0"):
            assert stream.read() == b""
        else:
            with pytest.raises(UnavailableError, match="broke off"):
                stream.read()
