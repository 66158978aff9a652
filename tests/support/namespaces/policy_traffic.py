"""Tries many connections at once."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
import time

from support.namespaces.packets import PATIENCE, checksum, family

AFTERMATH = 0.02
"""Seconds to wait for what must not happen, once everything else has."""

_accepted = []


def echo(ports):
    """Echo on these TCP and UDP ports of all addresses."""
    selector = selectors.DefaultSelector()
    for port in ports:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            server = socket.socket(socket.AF_INET6, kind)
            server.bind(("::", port))
            if kind == socket.SOCK_STREAM:
                server.listen(512)
            selector.register(server, selectors.EVENT_READ, kind == socket.SOCK_STREAM)

    def answer(sock, listens):
        if listens:
            _accepted.append(sock.accept()[0])
            selector.register(_accepted[-1], selectors.EVENT_READ, None)
        elif sock.type == socket.SOCK_DGRAM:
            sock.sendto(*sock.recvfrom(99))
        elif data := sock.recv(99):
            sock.send(data)
        else:
            raise ConnectionResetError

    def work():
        while True:
            for key, _ in selector.select():
                try:
                    answer(key.fileobj, key.data)
                except OSError:
                    if key.data is None:
                        selector.unregister(key.fileobj)
                        _accepted.remove(key.fileobj)
                        key.fileobj.close()

    threading.Thread(target=work, daemon=True).start()


def speak_first():
    """Send something on the latest accepted connection."""
    _accepted[-1].send(b"first")


_open = {}


def connect(targets, expected, *, reuse=False, silent=()):
    """Try (address, protocol, port) targets; return those that answer and those that reset.

    It waits for every TCP target except the ``silent`` ones, and for the ``expected`` answers of
    other protocols. With ``reuse``, it tries the connections that answered the last time instead of
    new ones.
    """
    selector, answered, reset = selectors.DefaultSelector(), set(), set()
    for target in targets:
        if reuse:
            sock = _open.pop(target)
            with contextlib.suppress(OSError):
                sock.send(_request(target))
        else:
            with contextlib.suppress(KeyError):
                _open.pop(target).close()
            sock = _socket(target)
        connecting = target[1] == "tcp" and not reuse
        selector.register(
            sock, selectors.EVENT_WRITE if connecting else selectors.EVENT_READ, target
        )
    awaited = {each for each in targets if each[1] == "tcp" or each in expected} - set(silent)
    deadline = time.monotonic() + PATIENCE
    while events := selector.select(
        deadline - time.monotonic() if awaited - answered - reset else AFTERMATH
    ):
        for key, event in events:
            sock, target = key.fileobj, key.data
            try:
                if event == selectors.EVENT_WRITE:
                    sock.send(b"x")
                    selector.modify(sock, selectors.EVENT_READ, target)
                    continue
                data = sock.recv(999)
                if not data:  # an earlier call has taken the error
                    raise ConnectionResetError
                if target[1] == "icmp" and data[20 if "." in target[0] else 0] not in {0, 129}:
                    continue
                if target[1] == "tcp":  # a delayed ACK might meet the test's next policy
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
                answered.add(target)
                _open[target] = sock
                selector.unregister(sock)
            except OSError as error:
                if target[1] == "tcp" and isinstance(error, ConnectionError):
                    reset.add(target)
                selector.unregister(sock)
                sock.close()
    for key in list(selector.get_map().values()):
        key.fileobj.close()
    selector.close()
    return answered, reset


def _request(target):
    if target[1] != "icmp":
        return b"x"
    identifier = time.monotonic_ns().to_bytes(8, "big")[-2:]
    packet = bytes([8 if "." in target[0] else 128, 0, 0, 0]) + identifier + bytes(2)
    return packet[:2] + checksum(packet).to_bytes(2, "big") + packet[4:]


def _socket(target):
    address, protocol, port = target
    if protocol == "icmp":
        sock = socket.socket(family(address), socket.SOCK_RAW, 1 if "." in address else 58)
    else:
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        sock = socket.socket(family(address), kind)
    sock.setblocking(False)
    sock.connect_ex((address, port))
    if protocol != "tcp":
        sock.send(_request(target))
    return sock


def hear(target):
    """Return what the server has sent on an open connection."""
    _open[target].settimeout(PATIENCE)
    try:
        return _open[target].recv(99)
    finally:
        _open[target].setblocking(False)
