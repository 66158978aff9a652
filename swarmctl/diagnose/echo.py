"""The test server of ``swarm connectivity``. It accepts TCP connections and echoes UDP datagrams.

Containers run this source with ``python3 -c``, so it may use only the standard library.
"""

import socket
import threading

PORT = 7007


def bound(kind: socket.SocketKind) -> socket.socket:
    """Return a dual-stack socket bound to PORT, or an IPv4 socket if the kernel lacks IPv6."""
    try:
        sock = socket.socket(socket.AF_INET6, kind)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    except OSError:
        sock = socket.socket(socket.AF_INET, kind)
    sock.bind(("", PORT))
    return sock


def accept_connections() -> None:
    with bound(socket.SOCK_STREAM) as listener:
        listener.listen(1000)
        while True:
            connection, _ = listener.accept()
            connection.close()


def echo_datagrams() -> None:
    with bound(socket.SOCK_DGRAM) as sock:
        while True:
            data, sender = sock.recvfrom(65_535)
            sock.sendto(data, sender)


if __name__ == "__main__":
    threading.Thread(target=echo_datagrams, daemon=True).start()
    accept_connections()
