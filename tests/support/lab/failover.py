"""Tunnel faults, and servers and clients that show how a service fares under them."""

from __future__ import annotations

import itertools
import json
import selectors
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress

from support.waiting import eventually
from swarm.api.overswarm.v1 import local_pb2
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarmctl.lab.cluster import Lab
from swarmctl.lab.hosts import port_name

TUNNEL = "udp dport 4789"
PORT = 7000

_tables = itertools.count()


def leaving(host: str) -> str:
    return f'iifname "{port_name(host)}"'


def entering(host: str) -> str:
    return f'oifname "{port_name(host)}"'


@contextmanager
def dropping(lab: Lab, *matches: str) -> Iterator[None]:
    """Make the lab's switch drop the packets that fit one of these nftables matches."""

    def run(commands: str) -> None:
        with in_netns(lab.state.underlay_netns), Nftables() as nft:
            nft.run(commands)

    table = f"table bridge dropping{next(_tables)}"
    rules = "".join(f"{match} drop; " for match in matches)
    # The chain must run before the hooks of br_netfilter, which Docker loads.
    run(f"{table} {{ chain forward {{ type filter hook forward priority -200; {rules}}}; }}")
    try:
        yield
    finally:
        run(f"delete {table}")


def task_netns(lab: Lab, host: str, service: str) -> str:
    """Wait for a service's process container on a host, and return its network namespace."""

    def pids() -> list[int]:
        with lab.client(host) as client:
            reply = client.local.ListContainers(local_pb2.ListContainersRequest(), timeout=60)
        tasks = [task for task in reply.containers if task.name.startswith(f"{service}.")]
        return [task.pid for task in tasks if task.pid]

    return f"/proc/{eventually(pids, bool)[0]}/ns/net"


def virtual_address(inspected: str, network_id: str) -> str:
    """Return a service's address on a network, from the output of ``service inspect``."""
    entries = json.loads(inspected)[0]["Endpoint"]["VirtualIPs"]
    return next(vip["Addr"].partition("/")[0] for vip in entries if vip["NetworkID"] == network_id)


@contextmanager
def serving(namespaces: Mapping[str, str]) -> Iterator[None]:
    """Run a TCP and UDP server in each namespace, which answers every request with its key."""
    selector = selectors.DefaultSelector()
    stop = threading.Event()

    def accept(listener, name):
        selector.register(listener.accept()[0], selectors.EVENT_READ, (answer_stream, name))

    def answer_stream(connection, name):
        with suppress(OSError):
            if connection.recv(16):
                connection.send(name)
                return
        selector.unregister(connection)
        connection.close()

    def answer_datagram(sock, name):
        sock.sendto(name, sock.recvfrom(16)[1])

    def serve():
        while not stop.is_set():
            for key, _ in selector.select(0.2):
                handle, name = key.data
                handle(key.fileobj, name)

    for name, netns in namespaces.items():
        with in_netns(netns):
            tcp = socket.socket(socket.AF_INET6, socket.SOCK_STREAM)
            udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        for sock, handle in ((tcp, accept), (udp, answer_datagram)):
            sock.bind(("::", PORT))
            selector.register(sock, selectors.EVENT_READ, (handle, name.encode()))
        tcp.listen(512)
    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        for key in selector.get_map().values():
            key.fileobj.close()
        selector.close()


class Clients(ExitStack):
    """Opens client sockets, and closes them all on exit."""

    def dial(self, netns, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
        """Begin to connect, without waiting for the handshake."""
        with in_netns(netns):
            sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
        sock.setblocking(False)
        sock.connect_ex((address, PORT))
        return self.enter_context(sock)

    def dial_server(self, name: str, netns, address: str, kind: int = socket.SOCK_STREAM):
        """Connect to a service again and again, and return a socket that reaches this server."""

        def attempt():
            for _ in range(10):
                sock = self.dial(netns, address, kind)
                if ask(sock, seconds=1) == name:
                    return sock
                sock.close()
            return None

        return eventually(attempt, bool)


def ask(sock: socket.socket, seconds: float = 60) -> str:
    """Send a request, and return the name of the server or of the error."""
    sock.settimeout(seconds)
    try:
        sock.send(b"?")
        return sock.recv(16).decode()
    except OSError as error:
        return type(error).__name__
