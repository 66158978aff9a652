"""Finds out what a container sees, from its network namespace and without starting a process."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import selectors
import socket
import struct
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

import dns.message

Probe = Generator[tuple[socket.socket, int], None, Any]
"""Yields the socket and the event that it waits for, and returns its answer."""

_SIOCGIFADDR, _SIOCGIFMTU, _SIOCGIFHWADDR = 0x8915, 0x8921, 0x8927


def fetch_hostname(address: str, port: int = 80) -> Probe:
    with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        sock.connect_ex((address, port))
        yield sock, selectors.EVENT_WRITE
        sock.send(b"GET /hostname HTTP/1.0\r\n\r\n")
        response = b""
        yield sock, selectors.EVENT_READ
        while part := sock.recv(4096):
            response += part
            yield sock, selectors.EVENT_READ
        return response.decode().partition("\r\n\r\n")[2].strip()


def resolve(name: str, kind: str) -> Probe:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.11", 53))
        sock.send(_query(name, kind))
        yield sock, selectors.EVENT_READ
        return _records(sock.recv(4096))


def run_all(probes: Mapping[str, Probe], silence: float) -> dict[str, Any]:
    """Run probes at once. One that fails has the answer ``[]``, and one without a reply None.

    Only ``silence`` seconds without any reply end the wait: a deadline would lose the answers
    that arrive while this process waits for a CPU.
    """
    answers = dict.fromkeys(probes)

    def advance(key: str) -> None:
        try:
            selector.register(*next(probes[key]), key)
        except StopIteration as end:
            answers[key] = end.value
        except OSError:
            answers[key] = []

    with selectors.PollSelector() as selector:
        for key in probes:
            advance(key)
        while selector.get_map() and (ready := selector.select(silence)):
            for entry, _ in ready:
                advance(selector.unregister(entry.fileobj).data)
    for probe in probes.values():
        probe.close()
    return answers


def interfaces() -> dict[str, dict]:
    """Describe the interfaces that have an IPv4 address, except the loopback interface."""
    described = {}
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        for _, name in socket.if_nameindex()[1:]:
            request = struct.pack("40s", name.encode())
            with contextlib.suppress(OSError):
                described[name] = {
                    "address": socket.inet_ntoa(fcntl.ioctl(sock, _SIOCGIFADDR, request)[20:24]),
                    "mac": fcntl.ioctl(sock, _SIOCGIFHWADDR, request)[18:24].hex(":"),
                    "mtu": struct.unpack_from("i", fcntl.ioctl(sock, _SIOCGIFMTU, request), 16)[0],
                    "sysctl": int(Path(f"/proc/sys/net/ipv4/conf/{name}/tag").read_text()),
                }
    return described


def source_address(destination: str) -> str:
    """Return the address from which packets to a destination are sent, if it has a route."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        return "" if sock.connect_ex((destination, 80)) else sock.getsockname()[0]


@functools.lru_cache(4096)
def _query(name: str, kind: str) -> bytes:
    return dns.message.make_query(name, kind).to_wire()


@functools.lru_cache(4096)
def _records(reply: bytes) -> list[str]:
    return [str(record) for records in dns.message.from_wire(reply).answer for record in records]
