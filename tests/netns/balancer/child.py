"""The data plane's child process, with a balancer and functions for traffic."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import ipaddress
import socket
import struct
import sys
import threading
import time
from pathlib import Path
from typing import Any

from agent.endpoints import EndpointTable
from agent.gossip.records import PeerRecord

_spec = importlib.util.spec_from_file_location(
    "dataplane_child", Path(__file__).parents[1] / "dataplane" / "child.py"
)
assert _spec is not None
assert _spec.loader is not None
base = importlib.util.module_from_spec(_spec)
sys.modules["dataplane_child"] = base
_spec.loader.exec_module(base)

PATIENCE = 20.0
"""Seconds to wait for an answer that must come."""
SCTP = 132
"""Protocol number; Python names it only where the C library does."""

_balancers: list[Any] = []


def balancer_start() -> None:
    """Start a balancer for the newest data plane, in the same event loop."""
    from agent.balancer import Balancer

    plane = base._planes[-1]
    balancer = Balancer(plane.plane)

    async def start() -> None:
        task = asyncio.ensure_future(balancer.run())
        plane.task.add_done_callback(lambda _: task.cancel())

    asyncio.run_coroutine_threadsafe(start(), plane.loop).result(10)
    _balancers.append(balancer)


def balance(name: str, *args: Any) -> Any:
    """Call a method of the balancer, and wait until all changes are written."""
    plane, balancer = base._planes[-1], _balancers[-1]

    async def work() -> Any:
        result = getattr(balancer, name)(*args)
        if asyncio.iscoroutine(result):
            result = await result
        async with asyncio.timeout(20):
            while any(n.dirty for n in balancer._networks.values()):  # noqa: ASYNC110  # as a user sees it
                await asyncio.sleep(0.005)
            await plane.plane.default_mtu()  # behind whatever the worker is still doing
            await asyncio.sleep(0)
        return result

    return asyncio.run_coroutine_threadsafe(work(), plane.loop).result(60)


_meshes: list[Any] = []
_tables: list[Any] = []


def mesh_start(run_dir: Path, vtep: Any, *, egress_hook: bool = True) -> None:
    """Start a routing mesh for the newest balancer; it can be kept from using the egress hook."""
    from agent.balancer import mesh as module
    from agent.balancer.mesh import RoutingMesh

    if not egress_hook:
        module.has_egress_hook = lambda: False

    plane = base._planes[-1]
    mesh = RoutingMesh(plane.plane, _balancers[-1], routers=run_dir / "netns", vtep=vtep)

    async def start() -> None:
        task = asyncio.ensure_future(mesh.run())
        plane.task.add_done_callback(lambda _: task.cancel())

    asyncio.run_coroutine_threadsafe(start(), plane.loop).result(10)
    _meshes.append(mesh)
    _tables.clear()


def mesh(name: str, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the mesh, and wait until all changes are written."""
    return _settled(getattr(_meshes[-1], name), *args, **kwargs)


def endpoints(name: str, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the ingress network's endpoint table, and wait for the mesh."""
    return _settled(getattr(_tables[-1], name), *args, **kwargs)


def _settled(method: Any, *args: Any, **kwargs: Any) -> Any:
    plane, each = base._planes[-1], _meshes[-1]

    async def work() -> Any:
        result = method(*args, **kwargs)
        if asyncio.iscoroutine(result):
            result = await result
        return result

    result = asyncio.run_coroutine_threadsafe(work(), plane.loop).result(60)
    for _ in range(6000):
        ingress = each._ingress
        idle = not each.updates.is_set() and not each._lock.locked()
        if idle and (ingress is None or ingress.connected is ingress.network):
            break
        time.sleep(0.01)
    balance("vips", "")
    return result


def drift() -> int:
    """Return how often tables had been changed by somebody else."""
    return base._planes[-1].plane.table_repairs.total()


def table_repairs() -> dict[str, int]:
    return dict(base._planes[-1].plane.table_repairs)


def mesh_enter(net: Any, *addresses: str) -> None:
    """Join the ingress network, with the peers of :func:`mesh_peer`."""
    if not _tables:
        _tables.append(EndpointTable(net, _meshes[-1]._vtep))
    mesh("join", _tables[-1], [ipaddress.ip_interface(address) for address in addresses])


def mesh_peer(peer: Any) -> None:
    """Add a peer to the data plane and to the mesh."""
    base._planes[-1].call("put_peer", peer)
    record = PeerRecord(
        endpoint_ip=f"{peer.ip}/{peer.prefixlen}",
        endpoint_mac=peer.mac,
        tunnel_endpoint_ip=str(peer.vtep),
    )
    endpoints("put_peer", str(peer.ip), record)


def mesh_forget(address: str) -> None:
    """Remove a peer from the mesh, but not from the data plane."""
    endpoints("put_peer", address, None)


def mesh_refresh() -> None:
    """Have the mesh look at everything again."""
    _settled(_meshes[-1].updates.set)


def ask_from(source: str, source_port: int, address: str, port: int) -> str:
    """Connect by TCP from a given address and port, and return the answer."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        connection.settimeout(PATIENCE)
        connection.bind((source, source_port))
        connection.connect((address, port))
        base._servers.append(connection.dup())  # open beside the next one
        return connection.recv(256).decode().strip()


def answer(address: str, word: str, port: int = 8000) -> None:
    """Serve TCP and UDP: answer ``WORD CLIENT``; a TCP client that speaks first is echoed on."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.create_server((address, port), family=family, backlog=512)
    udp = socket.socket(family, socket.SOCK_DGRAM)
    if family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    udp.bind((address, port))
    base._servers.extend([listener, udp])

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, peer = listener.accept()
                threading.Thread(target=talk, args=(connection, peer[0]), daemon=True).start()

    def talk(connection: socket.socket, peer: str) -> None:
        with contextlib.suppress(OSError), connection:
            connection.sendall(f"{word} {peer}\n".encode())
            while data := connection.recv(65536):
                connection.sendall(data)

    def echo() -> None:
        with contextlib.suppress(OSError):
            while True:
                data, peer = udp.recvfrom(65536)
                udp.sendto(f"{word} {peer[0]}\n".encode().ljust(len(data)), peer)

    threading.Thread(target=accept, daemon=True).start()
    threading.Thread(target=echo, daemon=True).start()


def ask(address: str, port: int = 8000, timeout: float = PATIENCE) -> tuple[str, str]:
    """Connect by TCP, and return the word and this client's address as the server sees it."""
    with socket.create_connection((address, port), timeout=timeout) as connection:
        text = b""
        while not text.endswith(b"\n"):
            data = connection.recv(256)
            if not data:
                raise ConnectionError("no answer")
            text += data
    word, seen = text.decode().split()
    return word, seen


def ask_many(address: str, count: int, port: int = 8000) -> list[str]:
    """Connect ``count`` times and return the words."""
    return [ask(address, port)[0] for _ in range(count)]


def connections_per_second(address: str, port: int, count: int) -> float:
    """Connect ``count`` times, each for one line, and return how many that is a second."""
    began = time.perf_counter()
    for _ in range(count):
        ask(address, port)
    return count / (time.perf_counter() - began)


def crc32c(data: bytes) -> int:
    """Return the checksum of SCTP (RFC 9260, appendix A)."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def sctp_knock(address: str, port: int, source_port: int = 40000) -> None:
    """Send an SCTP INIT."""
    chunk = struct.pack("!BBHIIHHI", 1, 0, 20, 7, 65536, 1, 1, 1)
    head = struct.pack("!HHI", source_port, port, 0)
    check = struct.pack("<I", crc32c(head + bytes(4) + chunk))
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_RAW, SCTP) as channel:
        channel.sendto(head + check + chunk, (address, 0))


def sctp_open(version: int = 4) -> None:
    """Start to receive all SCTP packets of this namespace."""
    family = socket.AF_INET6 if version == 6 else socket.AF_INET
    channel = socket.socket(family, socket.SOCK_RAW, SCTP)
    channel.settimeout(PATIENCE)
    base._servers.append(channel)


def sctp_heard() -> tuple[str, int]:
    """Return where the next SCTP packet came from, and its destination port."""
    channel = base._servers[-1]
    data, peer = channel.recvfrom(4096)
    if channel.family == socket.AF_INET:
        data = data[(data[0] & 15) * 4 :]
    return peer[0], int.from_bytes(data[2:4])


def ask_udp(
    address: str, port: int = 8000, source_port: int = 0, timeout: float = PATIENCE, size: int = 1
) -> str:
    """Send a datagram from a connected socket and return the answer, which is as long, or the name of the error."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sender:
        sender.bind(("", source_port))
        sender.settimeout(timeout)
        sender.connect((address, port))
        try:
            sender.send(b"?" * size)
            return sender.recv(256).decode().strip()
        except OSError as error:
            return type(error).__name__


def refused(address: str, port: int = 8000) -> tuple[str, int]:
    """Try to connect; return the name of the error, and how often the first packet had to be repeated."""
    before = _repeated_syns()
    try:
        ask(address, port, timeout=3.0)
    except OSError as error:
        return type(error).__name__, _repeated_syns() - before
    return "", _repeated_syns() - before


def _repeated_syns() -> int:
    names, values = Path("/proc/thread-self/net/netstat").read_text().splitlines()[:2]
    return int(values.split()[names.split().index("TCPSynRetrans")])


_load_words: dict[str, int] = {}


def load_words() -> set[str]:
    """Return the words that :func:`load_start` has received so far."""
    return set(_load_words)


def load_start(address: str, port: int = 8000, clients: int = 4) -> None:
    """Connect again and again from several threads, until ``finish``."""
    _load_words.clear()

    def work(stop: threading.Event) -> tuple[dict[str, int], list[str]]:
        words = _load_words
        errors: list[str] = []

        def client() -> None:
            while not stop.is_set():
                try:
                    word, _ = ask(address, port)
                    words[word] = words.get(word, 0) + 1
                except OSError as error:
                    errors.append(repr(error))
                stop.wait(0.002)

        threads = [threading.Thread(target=client) for _ in range(clients)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return words, errors

    base._background["load"] = base.Background(work)


def hold(address: str, port: int = 8000) -> str:
    """Open a connection, keep it, and return the word."""
    connection = socket.create_connection((address, port), timeout=PATIENCE)
    text = b""
    while not text.endswith(b"\n"):
        text += connection.recv(256)
    base._servers.append(connection)
    return text.decode().split()[0]


def held() -> bool:
    """Return whether the connection of :func:`hold` still works."""
    connection = base._servers[-1]
    try:
        connection.sendall(b"ping")
        return bool(connection.recv(16) == b"ping")
    except OSError:
        return False


def half_close() -> None:
    """End the sending side of the connection of :func:`hold`."""
    base._servers[-1].shutdown(socket.SHUT_WR)


def accept_silently(port: int) -> None:
    """Accept one TCP connection, greet it, and keep it open."""
    listener = socket.create_server(("", port))
    base._servers.append(listener)

    def accept() -> None:
        connection, _ = listener.accept()
        connection.sendall(b"silent\n")
        base._servers.append(connection)

    threading.Thread(target=accept, daemon=True).start()


def tracked(state: int) -> list[int]:
    """Return the remaining seconds of the tracked TCP connections in a state, as pyroute2 reads them."""
    from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

    with NFCTSocket() as netlink:
        return [
            entry.get_attr("CTA_TIMEOUT")
            for entry in netlink.dump()
            if entry.get_nested("CTA_PROTOINFO", "CTA_PROTOINFO_TCP", "CTA_PROTOINFO_TCP_STATE")
            == state
        ]


def tracked_in(netns: str, state: int) -> list[int]:
    from swarm.linux.netns import in_netns

    with in_netns(netns):
        return tracked(state)


def let_go() -> None:
    """Close the connection of :func:`hold`."""
    base._servers.pop().close()


def unserve() -> None:
    """Close all servers of this process."""
    while base._servers:
        base._servers.pop().close()


for _name, _function in list(globals().items()):
    if callable(_function) and getattr(_function, "__module__", "") == __name__:
        setattr(base, _name, _function)

if __name__ == "__main__":
    base.main(sys.argv[1])
