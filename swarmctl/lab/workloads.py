"""Small programs that the demos and tests run in containers.

Usage: ``python -m swarmctl.lab.workloads PROGRAM ...``

They use only Python's standard library, so they run on every machine that runs the lab.
"""

from __future__ import annotations

import argparse
import hashlib
import signal
import socket
import struct
import sys
import time
import urllib.parse
from collections.abc import Callable
from typing import Any, Final

LINGER_SECONDS: Final = 30
BLOCK_SIZE: Final = 32 * 1024
FORGED_SIZE: Final = 1200
"""Bytes in the payload of a forged frame. The size tells it from the nodes' own small probes."""


def serve(port: int) -> int:
    """Serve a web page that shows the server's hostname and the client's address, until killed."""
    # Listen before the slow import, so that early clients are queued instead of refused.
    dual_stack = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual_stack else socket.AF_INET
    listener = socket.create_server(("", port), family=family, dualstack_ipv6=dual_stack)
    import http.server

    class Page(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            client = self.client_address[0].removeprefix("::ffff:")
            body = f"hello from {socket.gethostname()} to {client}\n".encode()
            self.send_response(200)
            self.send_header("Content-Type", "text/plain")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    server = http.server.ThreadingHTTPServer(("", port), Page, bind_and_activate=False)
    server.socket.close()
    server.socket = listener
    server.serve_forever()
    return 0


def fetch(url: str, timeout: float) -> int:
    """Fetch an HTTP URL and print the response body."""
    # Avoid urllib.request: importing it takes three times as long as the rest of this program.
    parts = urllib.parse.urlsplit(url)
    if parts.scheme != "http":
        return _fail(f"cannot fetch {url}: the URL must start with http://")
    target = urllib.parse.urlunsplit(("", "", parts.path or "/", parts.query, ""))
    try:
        with socket.create_connection((parts.hostname, parts.port or 80), timeout) as connection:
            connection.sendall(f"GET {target} HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n".encode())
            head, _, body = connection.makefile("rb").read().partition(b"\r\n\r\n")
    except OSError as error:
        return _fail(f"cannot fetch {url}: {error}")
    status = head.partition(b"\r\n")[0].partition(b" ")[2].decode(errors="replace")
    if not status.startswith("2"):
        return _fail(f"cannot fetch {url}: {status or 'the server sent no response'}")
    sys.stdout.write(body.decode())
    return 0


def resolve(name: str) -> int:
    """Print the IPv4 addresses of a name, one per line."""
    try:
        entries = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
    except OSError as error:
        return _fail(f"cannot resolve {name}: {error}")
    for address in sorted({str(entry[4][0]) for entry in entries}):
        _print(address)
    return 0


def send(port: int, seconds: float, rate: int) -> int:
    """Send ``rate`` bytes per second to the first client, then print the size and SHA-256.

    SIGTERM ends the transfer early.
    """
    digest = hashlib.sha256()
    sent = 0
    signals: list[int] = []
    with socket.create_server(("", port)) as listener:
        connection, _ = listener.accept()
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
        # The container loses its network when this process exits, so wait for the last data.
        linger = struct.pack("ii", 1, LINGER_SECONDS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        with connection:
            start = time.monotonic()
            while (elapsed := time.monotonic() - start) < seconds and not signals:
                if sent > elapsed * rate:
                    time.sleep((sent / rate) - elapsed)
                block = hashlib.sha256(str(sent).encode()).digest() * (BLOCK_SIZE // 32)
                connection.sendall(block)
                digest.update(block)
                sent += len(block)
    _print(sent, digest.hexdigest())
    return 0


def receive(host: str, port: int, timeout: float) -> int:
    """Receive data from ``send``, then print its size, SHA-256 and longest stall in ms."""
    digest = hashlib.sha256()
    received = 0
    longest = 0.0
    with socket.create_connection((host, port), timeout=timeout) as connection:
        last = time.monotonic()
        while data := connection.recv(BLOCK_SIZE):
            now = time.monotonic()
            longest = max(longest, now - last)
            last = now
            digest.update(data)
            received += len(data)
    _print(received, digest.hexdigest(), round(longest * 1000))
    return 0


def echo(port: int) -> int:
    """Send UDP datagrams back until killed."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind(("", port))
        while True:
            data, peer = listener.recvfrom(65_535)
            listener.sendto(data, peer)


def probe(host: str, port: int, size: int, timeout: float) -> int:
    """Send a UDP datagram to ``echo`` and print the size of the answer."""
    data = (hashlib.sha256(host.encode()).digest() * (size // 32 + 1))[:size]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.settimeout(timeout)
        try:
            sender.connect((host, port))
            sender.send(data)
            answer = sender.recv(65_535)
        except OSError as error:
            return _fail(f"no answer from {host}: {error}")
    _print(len(answer))
    return int(answer != data)


def measure_loss(host: str, port: int, seconds: float) -> int:
    """Send up to 50 datagrams per second to ``echo``, then print the sent and answered counts.

    A datagram is lost if there is no answer within five seconds. SIGTERM ends the measurement
    early.
    """
    sent = answered = 0
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    end = time.monotonic() + seconds
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.settimeout(5.0)
        sender.connect((host, port))
        while time.monotonic() < end and not signals:
            sent += 1
            data = str(sent).encode()
            sender.send(data)
            try:
                while sender.recv(100) != data:
                    pass
            except OSError:
                continue
            answered += 1
            time.sleep(0.02)
    _print(sent, answered)
    return int(sent != answered)


def forge(host: str, source: str, vni: int, count: int) -> int:
    """Send unencrypted VXLAN packets to a host, as an attacker without keys would do.

    Nodes accept packets from each other only, so the attacker uses the address of one.
    """
    frame = bytes.fromhex("024200000001024200000002") + b"\x08\x00" + bytes(FORGED_SIZE)
    data = (0x08 << 24).to_bytes(4, "big") + (vni << 8).to_bytes(4, "big") + frame
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        sender.bind((source, 0))
        for _ in range(count):
            sender.sendto(data, (host, 4789))
    return 0


def _print(*values: object) -> None:
    print(*values, flush=True)  # noqa: T201  # programs for the command line


def _fail(message: str) -> int:
    print(message, file=sys.stderr)  # noqa: T201
    return 1


# Name, function, types of the arguments, default values of the options
_PROGRAMS: Final[tuple[tuple[str, Callable[..., int], dict[str, type], dict[str, Any]], ...]] = (
    ("serve", serve, {"port": int}, {}),
    ("fetch", fetch, {"url": str}, {"timeout": 5.0}),
    ("resolve", resolve, {"name": str}, {}),
    ("send", send, {"port": int}, {"seconds": 5.0, "rate": 20_000_000}),
    ("receive", receive, {"host": str, "port": int}, {"timeout": 20.0}),
    ("echo", echo, {"port": int}, {}),
    ("probe", probe, {"host": str, "port": int}, {"size": 64, "timeout": 3.0}),
    ("measure-loss", measure_loss, {"host": str, "port": int, "seconds": float}, {}),
    ("forge", forge, {"host": str, "source": str, "vni": int, "count": int}, {}),
)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="workloads", description=__doc__)
    programs = parser.add_subparsers(required=True)
    for name, function, types, options in _PROGRAMS:
        program = programs.add_parser(name, help=(function.__doc__ or "").partition("\n")[0])
        program.set_defaults(function=function)
        for argument, kind in types.items():
            program.add_argument(argument, type=kind)
        for option, default in options.items():
            program.add_argument(f"--{option}", type=type(default), default=default)
    values = vars(parser.parse_args(arguments))
    function = values.pop("function")
    return int(function(**values))


if __name__ == "__main__":
    sys.exit(main())
