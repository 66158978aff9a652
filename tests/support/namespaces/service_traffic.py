"""Servers that say who they are, and their clients."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
import time
from pathlib import Path

from support.namespaces.packets import PATIENCE, Background, background, servers
from swarm.linux.netns import in_netns

SCTP = 132
"""Protocol number; Python names it only where the C library does."""


def ask_from(source: str, source_port: int, address: str, port: int) -> str:
    """Connect by TCP from a given address and port, and return the answer."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        connection.settimeout(PATIENCE)
        connection.bind((source, source_port))
        connection.connect((address, port))
        servers.append(connection.dup())  # open beside the next one
        return connection.recv(256).decode().strip()


def ask_bound(kind: socket.SocketKind, source: str, address: str, port: int) -> str:
    """Ask by TCP or UDP from a socket that is bound to an address, and return the answer."""
    with socket.socket(socket.AF_INET6 if ":" in source else socket.AF_INET, kind) as sock:
        sock.settimeout(PATIENCE)
        sock.bind((source, 0))
        sock.connect((address, port))
        if kind == socket.SOCK_DGRAM:
            sock.send(b"?")
        return sock.recv(256).decode().strip()


def answer(address: str, word: str, port: int = 8000) -> None:
    """Serve TCP and UDP: answer ``WORD CLIENT``; a TCP client that speaks first is echoed on."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.create_server((address, port), family=family, backlog=512)
    udp = socket.socket(family, socket.SOCK_DGRAM)
    if family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    udp.bind((address, port))
    servers.extend([listener, udp])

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


def sctp_listen(port: int) -> None:
    """Accept SCTP associations on all addresses; the kernel needs its module for that."""
    server = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, SCTP)
    server.bind(("::", port))
    server.listen()
    servers.append(server)


def sctp_open(version: int = 4) -> None:
    """Start to receive all SCTP packets of this namespace."""
    family = socket.AF_INET6 if version == 6 else socket.AF_INET
    channel = socket.socket(family, socket.SOCK_RAW, SCTP)
    channel.settimeout(PATIENCE)
    servers.append(channel)


def sctp_heard() -> tuple[str, int]:
    """Return where the next SCTP packet came from, and its destination port."""
    channel = servers[-1]
    data, peer = channel.recvfrom(4096)
    if channel.family == socket.AF_INET:
        data = data[(data[0] & 15) * 4 :]
    return peer[0], int.from_bytes(data[2:4])


def ask_udp(
    address: str, port: int = 8000, source_port: int = 0, timeout: float = PATIENCE, size: int = 1
) -> str:
    """Send a datagram on a connected socket; return the equally long reply or the error name."""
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
    """Try to connect; return the error name and the number of retransmissions."""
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

    background["load"] = Background(work)


def hold(address: str, port: int = 8000) -> str:
    """Open a connection, keep it, and return the word."""
    connection = socket.create_connection((address, port), timeout=PATIENCE)
    text = b""
    while not text.endswith(b"\n"):
        text += connection.recv(256)
    servers.append(connection)
    return text.decode().split()[0]


def held() -> bool:
    """Return whether the connection of :func:`hold` still works."""
    connection = servers[-1]
    try:
        connection.sendall(b"ping")
        return bool(connection.recv(16) == b"ping")
    except OSError:
        return False


def half_close() -> None:
    """End the sending side of the connection of :func:`hold`."""
    servers[-1].shutdown(socket.SHUT_WR)


def accept_silently(port: int) -> None:
    """Accept one TCP connection, greet it, and keep it open."""
    listener = socket.create_server(("", port))
    servers.append(listener)

    def accept() -> None:
        connection, _ = listener.accept()
        connection.sendall(b"silent\n")
        servers.append(connection)

    threading.Thread(target=accept, daemon=True).start()


def tracked(state: int) -> list[int]:
    """Return the remaining seconds of tracked TCP connections in a state, using pyroute2."""
    from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

    with NFCTSocket() as netlink:
        return [
            entry.get_attr("CTA_TIMEOUT")
            for entry in netlink.dump()
            if entry.get_nested("CTA_PROTOINFO", "CTA_PROTOINFO_TCP", "CTA_PROTOINFO_TCP_STATE")
            == state
        ]


def tracked_in(netns: str, state: int) -> list[int]:

    with in_netns(netns):
        return tracked(state)


def let_go() -> None:
    """Close the connection of :func:`hold`."""
    servers.pop().close()


def unserve() -> None:
    """Close all servers of this process."""
    while servers:
        servers.pop().close()
