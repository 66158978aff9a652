"""Lets IPv6 clients reach published ports whose tasks have no IPv6 address.

The kernel cannot translate between the IP versions, so the agent accepts these connections and
relays them to 127.0.0.1. Unlike all other traffic, they hide the client's address and end with the
agent.

A port that is restricted to some addresses may be closed on 127.0.0.1. It is relayed from each of
these addresses to :data:`~agent.ports.mesh_rules.RELAY_TARGET`.

All ports share :data:`MAX_FLOWS` slots. When none is free, they are divided evenly: between TCP and
UDP, whose sources can be forged, then among the clients' networks and addresses, and then among the
ports that a client uses.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
from collections.abc import Callable, Coroutine, Hashable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple

import structlog

from agent.dataplane.plan.timeouts import UDP_TIMEOUT
from agent.lifecycle.processes import readable
from agent.linux.descriptors import lifted
from agent.ports.mesh_rules import LOOPBACK, RELAY_TARGET
from swarm.linux.libc import IP_FREEBIND
from swarm.net.limiter import FairLimiter, ipv6_groups
from swarm.util.ip import IPAddress

MAX_FLOWS: Final = 4096
"""Maximum number of concurrently relayed TCP connections and UDP clients, across all ports."""

BUSY_UDP_TIMEOUT: Final = 30.0
"""Replaces ``UDP_TIMEOUT`` while over half of ``MAX_FLOWS`` are used, to leave room for others."""

_KINDS: Final = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_CHUNK: Final = 1 << 16
_ERROR_PAUSE: Final = 0.1

Port = tuple[str, int]

log = structlog.get_logger(component="mesh")


class _Route(NamedTuple):
    protocol: str
    number: int
    address: str
    target: str

    @property
    def port(self) -> Port:
        return self.protocol, self.number


class Ipv6Relay:
    """A userspace proxy that forwards IPv6 clients to published ports over IPv4.

    It listens on ``address``, which may be ``::``. ``held(protocol, address, number)`` returns the
    socket that reserves a port, if there is one.
    """

    def __init__(self, address: str, held: Callable[[str, str, int], socket.socket | None]) -> None:
        self._held = held
        self._address = address
        self._group: asyncio.TaskGroup | None = None
        self._ports: dict[_Route, tuple[str, asyncio.Task[None]]] = {}
        self._wanted: dict[Port, list[_Route]] = {}
        self._failed: set[_Route] = set()
        self._slots: FairLimiter[socket.socket] = FairLimiter(MAX_FLOWS)
        self._flows: dict[socket.socket, asyncio.Task[None]] = {}

    @property
    def inodes(self) -> set[str]:
        """The inode numbers of the relay's sockets, to distinguish them from host programs."""
        return {inode for inode, _ in self._ports.values()}

    async def close(self, ports: Iterable[Port]) -> None:
        """Stop listening on the given ports, without closing established TCP connections."""
        tasks = []
        for port in ports:
            for route in self._wanted.pop(port, ()):
                self._failed.discard(route)
                if route in self._ports:
                    _, task = self._ports.pop(route)
                    task.cancel()
                    tasks.append(task)
        if tasks:
            await asyncio.wait(tasks)

    async def run(self) -> None:
        """Relay connections until cancelled."""
        try:
            async with asyncio.TaskGroup() as self._group:
                await asyncio.get_running_loop().create_future()
        finally:
            self._group = None
            self._ports.clear()

    def open(self, port: Port, addresses: Iterable[IPAddress | None]) -> None:
        """Relay a port from the given host addresses, where None is the relay's own.

        To change the addresses of a port, :meth:`close` it first.
        """
        routes = []
        for address in addresses:
            if address is None:
                routes.append(_Route(*port, self._address, str(LOOPBACK[4])))
            else:
                routes.append(_Route(*port, str(address), str(RELAY_TARGET)))
        if routes:
            self._wanted[port] = routes
            self._open(routes)

    def retry(self) -> None:
        """Try again to listen where that has failed."""
        self._open(list(self._failed))

    def _open(self, routes: Iterable[_Route]) -> None:
        for route in routes:
            if route in self._ports or route.protocol not in _KINDS or self._group is None:
                continue
            try:
                self._listen(route)
                self._failed.discard(route)
            except OSError as error:  # for example, the host has no IPv6
                if route not in self._failed:
                    log.info(
                        "mesh.port.no_ipv6",
                        protocol=route.protocol,
                        port=route.number,
                        reason=str(error),
                    )
                self._failed.add(route)

    def _listen(self, route: _Route) -> None:
        protocol, number = route.port
        # Two UDP sockets on one address would each get half of the clients.
        held = self._held(protocol, route.address, number) if protocol == "udp" else None
        sock = _prepared(held.dup() if held else socket.socket(socket.AF_INET6, _KINDS[protocol]))
        try:
            if protocol == "tcp":
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            else:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            if route.address != self._address:  # a new address is tentative at first
                sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
            if held:
                _discard_datagrams(sock)
            else:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                sock.bind((route.address, number))
            if protocol == "tcp":
                sock.listen(socket.SOMAXCONN)
        except OSError:
            sock.close()
            raise
        serve = self._serve_tcp if protocol == "tcp" else self._serve_udp
        task = self._start(serve(sock, (route.target, number)), sock.close)
        self._ports[route] = str(os.fstat(sock.fileno()).st_ino), task

    def _start(
        self, work: Coroutine[Any, Any, None], done: Callable[[], object]
    ) -> asyncio.Task[None]:
        assert self._group is not None  # noqa: S101  # for mypy
        task = self._group.create_task(work)
        task.add_done_callback(lambda _: done())
        return task

    def _make_room(self, groups: tuple[Hashable, ...]) -> bool:
        """Return whether a new flow is admitted, and end another one if it needs that slot."""
        if not self._slots.full:
            return True
        displaced = self._slots.displaced_by(groups)
        if displaced is None:
            return False
        _reset_on_close(displaced)
        self._slots.leave(displaced)
        self._flows[displaced].cancel()
        return True

    def _start_flow(
        self, work: Coroutine[Any, Any, None], sock: socket.socket, groups: tuple[Hashable, ...]
    ) -> asyncio.Task[None]:
        def done() -> None:
            self._slots.leave(sock)
            del self._flows[sock]
            sock.close()

        self._slots.enter(sock, groups)
        self._flows[sock] = self._start(work, done)
        return self._flows[sock]

    async def _serve_tcp(self, listener: socket.socket, target: tuple[str, int]) -> None:
        while True:
            await readable(listener.fileno())
            try:
                accepted, peer = listener.accept()
                client = _prepared(accepted)
            except OSError:  # the client has gone, or there are too many open files
                await asyncio.sleep(_ERROR_PAUSE)
                continue
            groups = ("tcp", *ipv6_groups(peer[0]), target)
            if self._make_room(groups):
                touch = partial(self._slots.touch, client)
                self._start_flow(_relay_connection(client, target, touch), client, groups)
            else:
                client.close()

    async def _serve_udp(self, listener: socket.socket, target: tuple[str, int]) -> None:
        clients: dict[object, socket.socket] = {}
        timers: dict[object, asyncio.Timeout] = {}

        def deadline() -> float:
            is_busy = len(self._slots) > MAX_FLOWS // 2
            return asyncio.get_running_loop().time() + (
                BUSY_UDP_TIMEOUT if is_busy else UDP_TIMEOUT
            )

        async def return_replies(key: object, client: object, arrival: list[Any]) -> None:
            try:
                with contextlib.suppress(OSError):  # This includes TimeoutError.
                    while True:
                        async with asyncio.timeout_at(deadline()) as timers[key]:
                            await readable(clients[key].fileno())
                        self._slots.touch(clients[key])
                        # Reply from the address to which the client sent its datagram.
                        listener.sendmsg([clients[key].recv(_CHUNK)], arrival, 0, client)  # type: ignore[arg-type]
            finally:
                del timers[key]

        def admit(key: object, client: tuple[Any, ...], arrival: list[Any]) -> None:
            groups = ("udp", *ipv6_groups(client[0]), target)
            if self._make_room(groups):
                sock = clients[key] = _prepared(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
                flow = self._start_flow(return_replies(key, client, arrival), sock, groups)
                flow.add_done_callback(lambda _: clients.pop(key))  # even if it never starts
                sock.connect(target)

        while True:
            await readable(listener.fileno())
            with contextlib.suppress(OSError):  # a datagram may be lost
                data, arrival, _, client = listener.recvmsg(_CHUNK, socket.CMSG_SPACE(20))
                key = client, *arrival
                if key not in clients:
                    admit(key, client, arrival)
                if key in timers and not timers[key].expired():
                    timers[key].reschedule(deadline())
                if key in clients:
                    self._slots.touch(clients[key])
                    clients[key].send(data)


def _prepared(sock: socket.socket) -> socket.socket:
    sock.setblocking(False)
    return lifted(sock)


def _discard_datagrams(sock: socket.socket) -> None:
    """Discard datagrams that arrived before relaying began, possibly without an allowlist."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(_CHUNK):  # This exceeds the capacity of a receive buffer.
            sock.recv(1)


def _reset_on_close(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


async def _relay_connection(
    client: socket.socket, target: tuple[str, int], touch: Callable[[], None]
) -> None:
    try:
        with _prepared(socket.socket()) as server:
            await asyncio.get_running_loop().sock_connect(server, target)
            for sock in (client, server):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            async with asyncio.TaskGroup() as group:
                group.create_task(_copy(client, server, touch))
                group.create_task(_copy(server, client, touch))
    except* OSError:
        _reset_on_close(client)


async def _copy(source: socket.socket, target: socket.socket, touch: Callable[[], None]) -> None:
    loop = asyncio.get_running_loop()
    while data := await loop.sock_recv(source, _CHUNK):
        touch()
        await loop.sock_sendall(target, data)
        await asyncio.sleep(0)  # neither call waits if its socket is ready
    target.shutdown(socket.SHUT_WR)
