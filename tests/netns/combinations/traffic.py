"""Runs a site's servers and clients in one thread, with many concurrent connections."""

from __future__ import annotations

import contextlib
import itertools
import selectors
import socket
import struct
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import dns.message
import dns.rrset
from netns.combinations.model import OUTSIDE, SERVED, Path

from swarm.linux.netns import in_netns

ROUND_TRIPS = 3
"""Of each connection; the last one can take the fast path."""

_HEAD = struct.Struct("!BBHI")  # a ping's type, code and checksum; the attempt's number
_LINGER = struct.pack("ii", 1, 0)


@dataclass
class Result:
    """What has become of a path. ``size`` is that of its datagrams."""

    path: Path
    size: int
    round_trips: int = ROUND_TRIPS
    reached: set[str] = field(default_factory=set)
    answers: int = 0
    reset: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether everything has happened that must happen."""
        path = self.path
        if path.kind == "multicast":
            return self.reached >= path.receivers
        if path.receivers:
            return self.answers == self.round_trips
        return self.reset or not (path.refused and path.protocol == "tcp")

    @property
    def is_right(self) -> bool:
        receivers = self.path.receivers
        return (
            self.is_complete and self.reached <= receivers and not (self.answers and not receivers)
        )

    def __str__(self) -> str:
        expected = sorted(self.path.receivers) or ("a refusal" if self.path.refused else "nobody")
        found = f"reached {sorted(self.reached)}, {self.answers} answers{', a reset' * self.reset}"
        return f"{self.path}, {self.size} bytes: expected {expected}, but {found}"


class Traffic:
    """Echo servers in each namespace, which note what arrives, and name servers outside."""

    def __init__(self, netns: Mapping[str, str]) -> None:
        self._netns, self._selector = netns, selectors.DefaultSelector()
        # A port that was used before would continue a tracked connection.
        self._numbers = itertools.count(10000)
        self._results: dict[int, Result] = {}
        self._accepted: list[socket.socket] = []
        self._strangers: list[str] | None = None
        self._listeners: list[socket.socket] = []
        self.restart_listeners()
        for name, path in netns.items():
            with in_netns(path):
                server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
                server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
                server.setsockopt(socket.IPPROTO_IP, 49, 1)  # IP_MULTICAST_ALL
                server.bind(("::", 80))
                self._watch(server, partial(self._echo_datagram, name))
                for address in OUTSIDE[:2] if name == "outside" else ():
                    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
                    server.bind((address, 53))
                    self._watch(server, self._serve_query)

    def restart_listeners(self) -> None:
        """Replace the TCP servers. That ends the handshakes which a broken path has left open.

        Their retransmissions would otherwise go on for a minute, and meet a later policy.
        """
        while self._listeners:
            self._close(self._listeners.pop())
        for name, path in self._netns.items():
            with in_netns(path):
                for port in (port for protocol, port in SERVED if protocol == "tcp"):
                    server = socket.create_server(
                        ("::", port), family=socket.AF_INET6, dualstack_ipv6=True
                    )
                    self._listeners.append(server)
                    self._watch(server, partial(self._accept, name))

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            self._close(key.fileobj)
        self._selector.close()

    def _watch(
        self, sock: socket.socket, handle: Callable, event: int = selectors.EVENT_READ
    ) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER)
        self._selector.register(sock, event, handle)

    def _close(self, sock: socket.socket) -> None:
        if sock.fileno() >= 0:
            self._selector.unregister(sock)
            sock.close()

    def _run(self, is_done: Callable[[], bool], seconds: float) -> None:
        """Handle packets until a condition holds and nothing more has arrived."""
        deadline = time.monotonic() + seconds
        while events := self._selector.select(0) or (
            not is_done() and self._selector.select(deadline - time.monotonic())
        ):
            for key, _ in events:
                key.data(key.fileobj)
            assert time.monotonic() < deadline + 60, "the packets do not end"

    # Servers

    @contextlib.contextmanager
    def recording_strangers(self) -> Iterator[list[str]]:
        """List what the servers receive during a block in which our own clients are idle."""
        self.hang_up()
        self._strangers = []
        try:
            yield self._strangers
            self.hang_up()
        finally:
            self._strangers = None

    def _note_stranger(self, text: str) -> None:
        if self._strangers is not None:
            self._strangers.append(text)

    def _serve_query(self, sock: socket.socket) -> None:
        self._note_stranger("a name server outside has received a query")
        _answer_query(sock)

    def _accept(self, name: str, server: socket.socket) -> None:
        self._note_stranger(f"{name} has received a connection to port {server.getsockname()[1]}")
        with contextlib.suppress(OSError):
            self._accepted.append(server.accept()[0])
            self._watch(self._accepted[-1], partial(self._echo, name))

    def _echo(self, name: str, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if data := sock.recv(99):
                self._results[_HEAD.unpack_from(data)[-1]].reached.add(name)
                sock.send(data)
                return
        self._close(sock)

    def _echo_datagram(self, name: str, sock: socket.socket) -> None:
        data, ((level, kind, info),), _, client = sock.recvmsg(9999, 99)
        result = self._results.get(_HEAD.unpack_from(data.ljust(_HEAD.size))[-1])
        if result is None:
            text = f"{name} has received the datagram {data[:20]!r} from {client[0]}"
            assert self._strangers is not None, text
            self._note_stranger(text)
            return
        result.reached.add(name)
        if result.path.kind != "multicast":
            with contextlib.suppress(OSError):
                sock.sendmsg([data], [(level, kind, info[:16] + bytes(4))], 0, client)

    # Clients

    def attempt(self, results: Sequence[Result], seconds: float) -> None:
        """Try paths concurrently, and wait for the expected results.

        Unexpected traffic is recorded even if it arrives later.
        """
        sockets = []
        for client, own in itertools.groupby(results, lambda result: result.path.client):
            with in_netns(self._netns[client.name if client else "outside"]):
                sockets += map(self._open, own)
        self._run(lambda: all(result.is_complete for result in results), seconds)
        for sock in sockets:
            self._close(sock)
        self.hang_up()

    def hang_up(self) -> None:
        """Reset all server connections, so that a later policy does not see their packets."""
        self._run(lambda: True, 0)
        while self._accepted:
            self._close(self._accepted.pop())

    def _open(self, result: Result) -> socket.socket:
        path, number = result.path, next(self._numbers)
        self._results[number], is_ipv6 = result, ":" in path.address
        sock = socket.socket(
            socket.AF_INET6 if is_ipv6 else socket.AF_INET,
            socket.SOCK_STREAM if path.protocol == "tcp" else socket.SOCK_DGRAM,
            (58 if is_ipv6 else 1) if path.protocol == "icmp" else 0,
        )
        sock.bind(("", number))
        if path.kind == "multicast":
            source = socket.inet_aton(path.client.addresses(path.net)[0])
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, source)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
        request = _HEAD.pack(128 if is_ipv6 else 8, 0, 0, number)
        request = request.ljust(result.size, b"x") if path.protocol == "udp" else request

        def step(sock: socket.socket, *, is_first: bool = False) -> None:
            try:
                if is_first:
                    self._selector.modify(sock, selectors.EVENT_READ, step)
                elif len(sock.recv(9999)) == len(request):
                    result.answers += 1
                else:
                    self._close(sock)
                if result.answers < result.round_trips:
                    sock.send(request)
            except OSError as error:
                result.reset = isinstance(error, ConnectionRefusedError)
                self._close(sock)

        self._watch(sock, partial(step, is_first=True), selectors.EVENT_WRITE)
        try:
            sock.connect((path.address, path.port))
        except BlockingIOError:
            pass
        except OSError as error:
            result.reset = isinstance(error, ConnectionRefusedError)
            self._close(sock)
        return sock

    def resolve(self, client: str, name: str, seconds: float) -> set[str] | None:
        """Return the IPv4 addresses that a container gets for a name; None without an answer."""
        answers: list[bytes] = []
        with in_netns(self._netns[client]):
            sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._watch(sock, lambda sock: answers.append(sock.recv(999)))
        sock.sendto(dns.message.make_query(name, "A").to_wire(), ("127.0.0.11", 53))
        self._run(lambda: bool(answers), seconds)
        self._close(sock)
        if not answers:
            return None
        return {
            str(each) for records in dns.message.from_wire(answers[0]).answer for each in records
        }


def _answer_query(sock: socket.socket) -> None:
    data, client = sock.recvfrom(999)
    response = dns.message.make_response(dns.message.from_wire(data))
    name = response.question[0].name
    if str(name) == "www.example.org.":
        response.answer.append(dns.rrset.from_text(name, 0, "IN", "A", sock.getsockname()[0]))
    sock.sendto(response.to_wire(), client)
