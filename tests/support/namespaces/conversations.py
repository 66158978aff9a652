"""Connections with both ends in this thread, and whether their packets take the fast path."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Self

from agent.dataplane.names import router_name
from agent.linux import ethtool
from support.namespaces import cache_slots
from support.namespaces.router_tap import RouterTap
from swarm.api.overswarm.v1 import local_pb2
from swarm.linux.netns import in_netns
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import DockerEngine

TIMEOUT = 20.0
"""Seconds for a packet that must arrive."""
ROUNDS = 8
"""Round trips in a row that a router must not see."""
ATTEMPTS = 200
LAST_ATTEMPTS = 3
CHUNK = 1 << 16
_ETHTOOL_SGRO = 0x2C


class Conversation:
    """A TCP or UDP connection between two network namespaces.

    Args:
        client, server: paths of the namespaces.
        address: that the client connects to; it may be a virtual one.
        udp: instead of TCP.
        port: of the server; by default any.
        published: the port that the client connects to, if it is another one.
        bound: the server's address; by default all.
    """

    def __init__(
        self,
        client: str,
        server: str,
        address: str,
        *,
        udp: bool = False,
        port: int = 0,
        published: int = 0,
        bound: str = "",
    ) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        kind = socket.SOCK_DGRAM if udp else socket.SOCK_STREAM
        with contextlib.ExitStack() as sockets:
            with in_netns(client):
                self.client = sockets.enter_context(socket.socket(family, kind))
            with in_netns(server):
                self.server = sockets.enter_context(socket.socket(family, kind))
            for end in (self.client, self.server):
                end.settimeout(TIMEOUT)
            self.server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, bool(port))
            self.server.bind((bound, port))
            if not udp:
                self.server.listen()
            self.client.connect((address, published or self.server.getsockname()[1]))
            if udp:
                self.client.send(b"hello")
                self.server.connect(self.server.recvfrom(5)[1])
            else:
                self.server = sockets.enter_context(self.server.accept()[0])
                self.server.settimeout(TIMEOUT)
            self.close = sockets.pop_all().close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def exchange(self, size: int = 64, rounds: int = 1) -> None:
        """Send random bytes there and back, and require that they arrive unchanged."""
        for _ in range(rounds):
            data = os.urandom(size)
            for sender, receiver in ((self.client, self.server), (self.server, self.client)):
                for start in range(0, size, CHUNK):
                    chunk = data[start : start + CHUNK]
                    sender.sendall(chunk)
                    received = b""
                    while len(received) < len(chunk):
                        more = receiver.recv(CHUNK)
                        assert more, "the connection has ended"
                        received += more
                    assert received == chunk

    def bypasses(self, routers: Iterable[str], size: int = 64, attempts: int = ATTEMPTS) -> bool:
        """Exchange data until consecutive round trips bypass these routers; return success.

        Entries expire, so any single attempt may fail. Other traffic does not matter.

        All attempts together can take less time than an entry lives. If another connection, even a
        closed one, has this one's place in the cache, they are repeated once that has expired.
        With fewer than the default ``attempts``, nothing is repeated.
        """
        routers = list(routers)
        if self._bypasses(routers, size, attempts):
            return True
        if attempts < ATTEMPTS:
            return False
        if not self.lacks_entry(routers):  # It may have got its place in the last attempt.
            return self._bypasses(routers, size, LAST_ATTEMPTS)
        time.sleep(cache_slots.EXPIRY)
        return self._bypasses(routers, size, attempts)

    def _bypasses(self, routers: Iterable[str], size: int, attempts: int) -> bool:
        with self.tap(routers) as tap:
            for _ in range(attempts):
                self.exchange(size, ROUNDS)
                if tap.was_bypassed():
                    return True
        return False

    def lacks_entry(self, routers: Iterable[str]) -> bool:
        """Return whether this connection has no place in the cache of one of these routers."""
        ends = (self.client, self.server)
        pairs = [frozenset((end.getsockname()[1], end.getpeername()[1])) for end in ends]
        return any(cache_slots.lacks_entry(router, pairs) for router in routers)

    def tap(self, routers: Iterable[str]) -> RouterTap:
        """Start watching these routers for this connection's packets."""
        ports = [end.getsockname()[1] for end in (self.client, self.server)]
        return RouterTap(routers, self.client.family, ports)

    def arrives(self, *, reply: bool = False, seconds: float = 0.2) -> bool:
        """Send one byte; return whether it arrives."""
        sender, receiver = (self.server, self.client) if reply else (self.client, self.server)
        with _timeout(receiver, seconds):
            try:
                sender.send(b"?")
                return receiver.recv(CHUNK) == b"?"
            except OSError:
                return False


@contextlib.contextmanager
def _timeout(sock: socket.socket, seconds: float) -> Iterator[None]:
    sock.settimeout(seconds)
    try:
        yield
    finally:
        sock.settimeout(TIMEOUT)


def statistics(netns: str) -> dict[str, int]:
    """Return the protocol counters of a namespace, named as by nstat(8)."""
    with in_netns(netns):
        lines, ipv6 = (
            Path("/proc/thread-self/net", name).read_text(encoding="ascii").splitlines()
            for name in ("snmp", "snmp6")
        )
    found = {name: int(value) for name, value in map(str.split, ipv6)}
    for header, row in zip(lines[::2], lines[1::2], strict=True):
        (prefix, *names), (_, *values) = header.split(), row.split()
        found |= {prefix[:-1] + n: int(v) for n, v in zip(names, values, strict=True)}
    return found


def forwarded(router: str) -> int:
    """Return the number of packets that a router has forwarded on the ordinary path."""
    found = statistics(router)
    return found["IpForwDatagrams"] + found["Ip6OutForwDatagrams"]


def set_offloads(netns: str, device: str, *, on: bool) -> None:
    """Make a veth behave like a network card with or without checksum and segmentation offload.

    Without them, packets have their size on the wire, and the receiver merges them again in
    software (GRO).
    """
    with in_netns(netns):
        ethtool.set_checksum_offload(device, on=on)
        ethtool._request(device, _ETHTOOL_SGRO, int(not on))


def container_netns(lab: Lab, host: str, prefix: str) -> str:
    """Return the network namespace of a host's only container whose name begins like this."""
    with lab.client(host) as client:
        listed = client.local.ListContainers(local_pb2.ListContainersRequest())
    (pid,) = (each.pid for each in listed.containers if each.name.startswith(prefix))
    return f"/proc/{pid}/ns/net"


def engine_netns(engine: DockerEngine, container: str) -> str:
    """Return the network namespace of a container on a Docker engine."""
    pid = engine.docker("inspect", "--format", "{{.State.Pid}}", container).strip()
    return f"/proc/{engine._init_pid()}/root/proc/{pid}/ns/net"


def router_netns(lab: Lab, host: str, network_id: str) -> str:
    return str(lab.state.run_dir(host) / "netns" / router_name(network_id))


def restart_with(lab: Lab, host: str, *, fast_path: bool) -> None:
    """Restart a host's daemon with the fast path on or off."""
    setting = f"fast-path = {str(fast_path).lower()}\n"
    lab.state.config(host).write_text(setting, encoding="ascii")
    lab.kill(host)
    lab.start(host)
