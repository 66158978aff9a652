"""Pings, captures, and plain TCP and UDP traffic."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from support.namespaces.shell import allow_many_files
from swarm.linux.netns import in_netns

IP_MTU_DISCOVER, IP_PMTUDISC_DO = 10, 2
PATIENCE = 20.0
"""Seconds to wait for an answer that must come."""
MIN_PINGS = 11
"""Requests of :func:`ping_start`, however soon it is stopped."""


def family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


# --- ping ------------------------------------------------------------------------------------


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total >> 16) + (total & 0xFFFF)
    return ~(total + (total >> 16)) & 0xFFFF


class Pinger:
    """An ICMP or ICMPv6 echo client with don't-fragment set."""

    def __init__(self, address: str, size: int = 56) -> None:
        self.v6 = ":" in address
        self.address = address
        protocol = socket.IPPROTO_ICMPV6 if self.v6 else socket.IPPROTO_ICMP
        self.socket = socket.socket(family(address), socket.SOCK_RAW, protocol)
        if not self.v6:
            self.socket.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
        self.payload = b"x" * (size - (48 if self.v6 else 28))
        self.sequence = 0
        self.ident = os.getpid() & 0xFFFF

    def ping(self, timeout: float) -> int:
        """Send one request; return 1 if it was answered."""
        if not self.send():
            return 0
        end = time.monotonic() + timeout
        # An answer that is already there counts, even if this process was stalled until after the
        # end.
        while select.select([self.socket], [], [], max(end - time.monotonic(), 0))[0]:
            if self.answered():
                return 1
            if time.monotonic() > end + PATIENCE:
                break
        return 0

    def send(self) -> bool:
        """Send the next request; return whether the kernel accepted it."""
        self.sequence = (self.sequence + 1) & 0xFFFF
        kind = 128 if self.v6 else 8
        body = struct.pack("!BBHHH", kind, 0, 0, self.ident, self.sequence) + self.payload
        if not self.v6:
            value = checksum(body + b"\0" * (len(body) & 1))
            body = body[:2] + struct.pack("!H", value) + body[4:]
        try:
            self.socket.sendto(body, (self.address, 0))
        except OSError:
            return False
        return True

    def answered(self, *, latest: bool = True) -> bool:
        """Read one packet; return whether it answers the latest request, or any."""
        try:
            data = self.socket.recv(65536)
        except OSError:
            return False
        data = data if self.v6 else data[(data[0] & 15) * 4 :]
        ident, sequence = struct.unpack_from("!HH", data, 4)
        return (data[0], ident) == (129 if self.v6 else 0, self.ident) and (
            sequence == self.sequence or not latest
        )


def ping(address: str, *, size: int = 56, count: int = 1, timeout: float = 0.5) -> int:
    """Send echo requests, IP packets of ``size`` bytes; return the number of answers."""
    pinger = Pinger(address, size)
    with pinger.socket:
        return sum(pinger.ping(timeout) for _ in range(count))


def ping_until(address: str, seconds: float) -> bool:
    """Ping every 2 ms until there is an answer; return whether there was one in time."""
    pinger = Pinger(address)
    end = time.monotonic() + seconds
    with pinger.socket:
        while time.monotonic() < end:
            pinger.send()
            if select.select([pinger.socket], [], [], 0.002)[0] and pinger.answered(latest=False):
                return True
    return False


def reach(pairs: list[tuple[str, str]], timeout: float = PATIENCE) -> list[tuple[str, str]]:
    """Ping from each namespace (by path) to an address; return the pairs that got no answer.

    All requests are sent at once; those without an answer are repeated until the timeout.
    """
    allow_many_files()
    pingers: dict[int, tuple[Pinger, tuple[str, str]]] = {}
    for path, address in pairs:
        with in_netns(path):
            pinger = Pinger(address)
        pingers[pinger.socket.fileno()] = (pinger, (path, address))
    left = set(pingers)
    end = time.monotonic() + timeout
    while left and time.monotonic() < end:
        poller = select.poll()
        for fd in left:
            poller.register(fd, select.POLLIN)
            pingers[fd][0].send()
        again = time.monotonic() + 0.5
        while left and (rest := again - time.monotonic()) > 0:
            for fd, _ in poller.poll(rest * 1000):
                if pingers[fd][0].answered():
                    poller.unregister(fd)
                    left.discard(fd)
    for pinger, _ in pingers.values():
        pinger.socket.close()
    return [pingers[fd][1] for fd in left]


# --- traffic in the background ---------------------------------------------------------------


class Background:
    """Traffic that continues while the test does something else."""

    def __init__(self, work: Callable[[threading.Event], Any]) -> None:
        self.stop = threading.Event()
        self.result: Any = None
        self.thread = threading.Thread(target=self._run, args=(work,), daemon=True)
        self.thread.start()

    def _run(self, work: Callable[[threading.Event], Any]) -> None:
        try:
            self.result = work(self.stop)
        except Exception as error:  # noqa: BLE001  # raised by finish()
            self.result = error


background: dict[str, Background] = {}
servers: list[Any] = []
_pinged = threading.Event()


def finish(name: str) -> Any:
    """End background traffic and return its result."""
    job = background.pop(name)
    job.stop.set()
    job.thread.join()
    if isinstance(job.result, Exception):
        raise job.result
    return job.result


def ping_start(
    address: str, interval: float = 0.002, timeout: float = 1.0, *, netns: str = ""
) -> None:
    """Ping until :func:`ping_stop`, if wanted from another namespace."""
    with in_netns(netns) if netns else contextlib.nullcontext():
        pinger = Pinger(address)

    def work(stop: threading.Event) -> tuple[int, int]:
        sent = answered = 0
        with pinger.socket:
            while not stop.is_set() or sent < MIN_PINGS:
                sent += 1
                answered += pinger.ping(timeout)
                _pinged.set()
                stop.wait(interval)
        return sent, answered

    background["ping"] = Background(work)


def ping_await(count: int, timeout: float) -> None:
    """Wait until :func:`ping_start` has finished this many more requests."""
    for _ in range(count):
        _pinged.clear()
        assert _pinged.wait(timeout), "the pings have stopped"


def ping_stop() -> tuple[int, int]:
    """Return the numbers of requests and answers."""
    sent, answered = finish("ping")
    return sent, answered


def stream_start(address: str, port: int = 7777) -> None:
    """Send and receive on one TCP connection until ``finish("stream")``."""
    connection = socket.create_connection((address, port), timeout=PATIENCE)

    def work(stop: threading.Event) -> int:
        rounds = 0
        with connection:
            receive(connection, 64)
            stopped = False
            while not stopped:
                stopped = stop.is_set()  # the last round begins after whatever the test has done
                connection.sendall(b"z" * 1000)
                receive(connection, 1000)
                rounds += 1
                stop.wait(0.002)
        return rounds

    background["stream"] = Background(work)


def udp_count_start(address: str, port: int = 7778) -> None:
    """Collect the senders of datagrams that arrive at a port until ``finish("count")``."""
    receiver = socket.socket(family(address), socket.SOCK_DGRAM)
    receiver.bind((address, port))

    def work(stop: threading.Event) -> list[str]:
        senders = []
        with receiver:
            while not stop.is_set() or select.select([receiver], [], [], 0.1)[0]:
                if select.select([receiver], [], [], 0.02)[0]:
                    senders.append(receiver.recvfrom(100)[1][0])
        return senders

    background["count"] = Background(work)


def capture_start(device: str) -> None:
    """Collect all frames of a device, in both directions, until ``finish("capture")``."""
    receiver = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))  # ETH_P_ALL
    receiver.setsockopt(socket.SOL_SOCKET, 33, 16 << 20)  # SO_RCVBUFFORCE
    receiver.bind((device, 0))

    def work(stop: threading.Event) -> list[bytes]:
        frames = []
        while select.select([receiver], [], [], 0.05)[0] or not stop.is_set():
            if select.select([receiver], [], [], 0)[0]:
                frames.append(receiver.recv(1 << 16))
        _, dropped = struct.unpack("=II", receiver.getsockopt(263, 6, 8))  # PACKET_STATISTICS
        receiver.close()
        if dropped:
            raise RuntimeError(f"the capture has lost {dropped} frames")
        return frames

    background["capture"] = Background(work)


# --- TCP and UDP -----------------------------------------------------------------------------


def receive(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += connection.recv(size - len(data))
    return data


def serve(address: str, port: int = 7777) -> None:
    """Answer each TCP connection with the client's address, then echo; echo UDP datagrams."""
    listener = socket.create_server((address, port), family=family(address), backlog=64)
    udp = socket.socket(family(address), socket.SOCK_DGRAM)
    udp.bind((address, port))
    servers.extend([listener, udp])

    def answer(connection: socket.socket, peer: str) -> None:
        with connection:
            connection.sendall(peer.encode().ljust(64))
            while data := connection.recv(65536):
                connection.sendall(data)

    def accept() -> None:
        while True:
            connection, peer = listener.accept()
            threading.Thread(target=answer, args=(connection, peer[0]), daemon=True).start()

    def echo() -> None:
        while True:
            data, peer = udp.recvfrom(65536)
            udp.sendto(data, peer)

    threading.Thread(target=accept, daemon=True).start()
    threading.Thread(target=echo, daemon=True).start()


def fetch(
    address: str, size: int = 0, port: int = 7777, timeout: float = PATIENCE
) -> tuple[str, int]:
    """Send ``size`` bytes to a server; return our address as it sees it, and the reply."""
    with socket.create_connection((address, port), timeout=timeout) as connection:
        seen = receive(connection, 64)
        sender = threading.Thread(target=connection.sendall, args=(b"y" * size,))
        sender.start()
        received = 0
        while received < size:
            received += len(connection.recv(1 << 16))
        sender.join()
    return seen.decode().strip(), received


def refusal(address: str, port: int = 7777, timeout: float = 3.0) -> str:
    """Try to connect; return the name of the error, empty if there is none."""
    try:
        socket.create_connection((address, port), timeout=timeout).close()
    except TimeoutError:
        return "TIMEOUT"
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    return ""


def segment(address: str, port: int = 7777) -> int:
    """Return the size of the largest TCP segment that a connection would send, bytes."""
    with socket.create_connection((address, port), timeout=PATIENCE) as connection:
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


def udp_from(source: str, address: str, port: int = 7777, timeout: float = 0.3) -> bool:
    """Send a datagram from any source address; return whether there was an echo."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        sender.settimeout(timeout)
        sender.sendto(b"spoof", (address, port))
        try:
            return bool(sender.recv(100))
        except OSError:
            return False


def udp_from_port(source_port: int, address: str, port: int, timeout: float = PATIENCE) -> bool:
    """Send a datagram from a chosen port; return whether the same address and port answer."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        sender.bind(("", source_port))
        sender.settimeout(timeout)
        sender.connect((address, port))
        sender.send(b"query")
        try:
            return bool(sender.recv(100))
        except OSError:
            return False


def send_udp(source: str, address: str, port: int = 7778) -> None:
    """Send one datagram from ``source``."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        sender.sendto(b"x", (address, port))


def send_payload(address: str, port: int, data: bytes, count: int = 1) -> None:
    """Send datagrams with this content."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        for _ in range(count):
            sender.sendto(data, (address, port))


def inject(device: str, frames: Iterable[bytes]) -> None:
    """Send whole frames on a device."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
        sender.bind((device, 0))
        for frame in frames:
            sender.send(frame)


def advertise(source: str, device: str) -> None:
    """Send a router advertisement: we are a default router for half an hour (RFC 4861, 4.2)."""
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        index = socket.if_nametoindex(device)
        sender.bind((source, 0, 0, index))
        message = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
        sender.sendto(message, ("ff02::1", 0, 0, index))
