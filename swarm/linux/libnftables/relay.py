"""Stands between libnftables and the kernel while the library reads the ruleset.

A call begins with the library filling its cache: it asks for the ruleset's generation, lists tables
and their contents, and asks for the generation again. It repeats this until both answers agree.
Meanwhile, its descriptor is a Unix socket that leads to the relay. Afterwards the relay replaces
that with the real netlink socket, on which the library sends its transaction.

Source: ``nft_cache_update`` in ``src/cache.c`` of nftables, and ``src/socket.c`` of libmnl.
"""

from __future__ import annotations

import _thread
import os
import socket

from . import messages, view

_GETGEN = messages.NFTABLES | 16
_DONE = messages.HEADER.pack(messages.HEADER.size + 4, messages.NLMSG_DONE, 0, 0, 0) + bytes(4)
"""The end of a reply. The library's socket blocks, so every reply needs one."""


class Relay:
    """A context manager that relays the library's requests in a thread, for one call.

    Args:
        descriptor: the number of the library's socket, which is replaced.
        kernel: the non-blocking netlink socket of the call.
        tables: the families and names of the tables that the library may see.

    Attributes:
        has_connected: whether the library has been connected to the kernel. If not, no transaction
            can have reached it.
    """

    def __init__(
        self, descriptor: int, kernel: socket.socket, tables: frozenset[tuple[int, bytes]]
    ) -> None:
        self._descriptor = descriptor
        self._kernel = kernel
        self._tables = tables
        self._running = _thread.allocate_lock()
        self._library, self._socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.has_connected = False

    def __enter__(self) -> None:
        # libmnl accepts replies only from an address that is as long as a netlink address.
        self._socket.bind(b"\0" + os.urandom(9))
        os.dup2(self._library.fileno(), self._descriptor)
        self._running.acquire()
        _thread.start_new_thread(self._run, ())

    def __exit__(self, *exc: object) -> None:
        self._library.shutdown(socket.SHUT_RDWR)
        with self._running:
            self._library.close()

    def _run(self) -> None:
        try:
            self._relay()
        except ConnectionError:
            pass  # The library has given up in the middle of a reply, and reports why.
        finally:
            self._socket.close()
            self._running.release()

    def _relay(self) -> None:
        generation = None
        while request := self._socket.recv(messages.DATAGRAM):
            if messages.kind(request) & 0xFF00 != messages.NFTABLES:
                return  # This is a transaction, whose errors the library would not wait for.
            reply = datagrams, end = messages.exchange(self._kernel, request)
            if messages.kind(request) != _GETGEN:
                shown = [view.visible(datagram, self._tables) for datagram in datagrams]
            elif reply != generation:  # A new attempt, with a new sequence number, has begun.
                generation = reply
                shown = [b"".join(datagram) for datagram in datagrams]
            else:
                self._connect()
                return
            is_error = end and messages.kind(end) == messages.NLMSG_ERROR
            for datagram in filter(None, (*shown, end if is_error else _DONE)):
                self._socket.send(datagram)

    def _connect(self) -> None:
        """Give the library the real netlink socket, once it has filled its cache."""
        os.dup2(self._kernel.fileno(), self._descriptor)
        self.has_connected = True
        self._socket.send(_DONE)  # The library may already be waiting on the Unix socket.
