"""Connections that stay open across rounds, and must survive as long as both ends are running."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

from endurance.snapshot import Container, Snapshot
from endurance.testbed import HOSTS, Testbed
from endurance.traffic import MAX_DIALS, dial, netns_of
from endurance.workload import PORT, PUBLISHED, probe
from swarmctl.lab.hosts import run_in_netns

INTERVAL = 0.5
TCP_RTO_MAX_MS = 44  # linux/tcp.h, since 6.15


@dataclass(frozen=True)
class Route:
    """A route to a server.

    It is ``direct`` or ``virtual`` from a host's probe, or ``published`` from outside through a
    host.
    """

    kind: str
    host: str
    server: str

    def __str__(self) -> str:
        return f"the {self.kind} connection from {self.host} to {self.server}"


class Connection:
    """Has one byte under way at all times.

    Attributes:
        echoed: when a byte last came back.
        error: why it has ended.
    """

    def __init__(
        self, connection: socket.socket, client: Container | None, server: Container
    ) -> None:
        self.client, self.server = client, server
        self.echoed = 0.0
        self.error = ""
        self._socket = connection
        connection.setblocking(False)
        # TCP must not give up during an outage, and need not wait for minutes afterwards.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3_600_000)
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS, 2000)
        connection.send(b".")

    def poll(self) -> None:
        if self.error:
            return
        try:
            if self.client and not self.client.process.exists():
                self.close("its client ended")  # or our socket would keep its network namespace
            elif self._socket.recv(1):
                self.echoed = time.monotonic()
                self._socket.send(b".")
            else:
                self.close("the server closed it")
        except BlockingIOError:
            pass
        except OSError as error:
            self.close(str(error))

    def close(self, reason: str = "closed") -> None:
        self.error = f"{time.strftime('%H:%M:%S', time.gmtime())}: {reason}"
        self._socket.close()


class Connections:
    """Connections from every host to every probe, and to every task of ``everywhere``.

    A thread keeps them busy.
    """

    def __init__(self, bed: Testbed) -> None:
        self._bed = bed
        self._open: dict[Route, Connection] = {}
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopped.set()
        self._thread.join()
        for connection in self._open.values():
            connection.close()

    @property
    def routes(self) -> list[Route]:
        return list(self._open)

    def open_missing(self, bed: Testbed, now: Snapshot) -> Iterator[str]:
        """Open the connections that do not exist, and yield the problems with that."""
        state, backends = bed.lab.state, now.backends("everywhere")
        probes = [each for each in now.running_containers() if each.name == probe(each.host)]
        for client in probes:
            for server in probes:
                if server != client:
                    target = server.addresses["front"], PORT
                    yield from self._connect("direct", client.host, client, target, [server])
            target = now.virtual_addresses("everywhere")["front"], PORT
            yield from self._connect("virtual", client.host, client, target, backends)
        for host in HOSTS:
            target = state.hosts[host].address, PUBLISHED["everywhere"]
            yield from self._connect("published", host, None, target, backends)

    def drop_touched(self, now: Snapshot, partitioned: set[str]) -> None:
        """Close the connections that a fault may legitimately have broken.

        Either one end was restarted, or they are load-balanced on a host that may have looked dead.
        """
        running = {(each.id, each.started) for each in now.running_containers()}
        with self._lock:
            for route, connection in list(self._open.items()):
                ends = filter(None, (connection.client, connection.server))
                was_cut = not partitioned.isdisjoint((route.host, connection.server.host))
                if any((end.id, end.started) not in running for end in ends) or (
                    was_cut and route.kind != "direct"
                ):
                    self._open.pop(route).close()

    def silent(self, since: float) -> Iterator[str]:
        for route, connection in self._open.items():
            if not connection.error and connection.echoed < since:
                yield f"{route} on {connection.server.host} hangs"

    def broken(self) -> Iterator[str]:
        for route, connection in self._open.items():
            if connection.error:
                yield f"{route} on {connection.server.host} broke at {connection.error}"

    def _connect(
        self,
        kind: str,
        host: str,
        client: Container | None,
        target: tuple[str, int],
        servers: list[Container],
    ) -> Iterator[str]:
        netns = netns_of(client) if client else self._bed.lab.state.underlay_netns
        wanted = {
            each.hostname: each
            for each in servers
            if Route(kind, host, each.name) not in self._open
        }
        for _ in range(MAX_DIALS):
            if not wanted:
                return
            connection, name = run_in_netns(netns, partial(dial, *target))
            if server := wanted.pop(name, None):
                with self._lock:
                    route = Route(kind, host, server.name)
                    self._open[route] = Connection(connection, client, server)
            else:
                connection.close()
        yield from (f"{Route(kind, host, each.name)} cannot be opened" for each in wanted.values())

    def _poll(self) -> None:
        while not self._stopped.wait(INTERVAL):
            with self._lock:
                for connection in self._open.values():
                    connection.poll()
