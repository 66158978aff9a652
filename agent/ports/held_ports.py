"""Sockets that keep other programs from binding a published port, even while no daemon runs.

They are bound but never listen, so a port refuses connections when its nftables rules are missing.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from pathlib import Path
from typing import Final

from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import PORT, Held
from agent.linux.descriptors import lifted
from swarm.linux.libc import IP_FREEBIND
from swarm.util.ip import IPAddress

MARKER: Final = "held-ports"
"""Name of a marker file in the run directory. The keeper process holds ports while it exists."""

_FAMILIES: Final = {4: socket.AF_INET, 6: socket.AF_INET6}
_SOCKETS: Final = {
    "tcp": (socket.SOCK_STREAM, socket.IPPROTO_TCP),
    "udp": (socket.SOCK_DGRAM, socket.IPPROTO_UDP),
    "sctp": (socket.SOCK_STREAM, 132),  # IPPROTO_SCTP
}
_UNSUPPORTED: Final = {errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.ESOCKTNOSUPPORT}


class HeldPorts:
    """Owns the sockets that reserve published ports, for the routing mesh and for host mode."""

    def __init__(self, keeper: SocketKeeper | None = None, run_dir: Path = Path()) -> None:
        self._keeper = keeper
        self._path = str(run_dir / MARKER)
        earlier = keeper.take(PORT) if keeper else ()
        self._unclaimed = {held.key: held.sockets[0] for held in earlier}
        self._keys = {sock: key for key, sock in self._unclaimed.items()}
        self._is_parked = False

    @property
    def inodes(self) -> set[str]:
        """The inode numbers of the UDP sockets, which could be mistaken for host listeners."""
        udp = (sock for sock, key in self._keys.items() if key.startswith("udp"))
        return {str(os.fstat(sock.fileno()).st_ino) for sock in udp}

    def bind(
        self,
        protocol: str,
        address: IPAddress,
        number: int,
        *,
        free: bool = False,
        shared: bool = False,
    ) -> socket.socket | None:
        """Reserve a port and return its socket, or None if the kernel lacks the protocol.

        With ``free``, the address may still be tentative, or be gone already. A ``shared`` port can
        also be bound by root with SO_REUSEPORT, as by the IPv6 relay. Raises OSError.
        """
        if sock := self._unclaimed.pop(f"{protocol} {address} {number}", None):
            return sock
        try:
            sock = lifted(socket.socket(_FAMILIES[address.version], *_SOCKETS[protocol]))
        except OSError as error:
            if error.errno in _UNSUPPORTED:
                return None
            raise
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(sock)
            if address.version == 6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, free)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shared)
            _bind(sock, protocol, (str(address), number))
            on_failure.pop_all()
        bound_port = sock.getsockname()[1]
        self._keys[sock] = f"{protocol} {address} {bound_port}"
        self._is_parked = False
        return sock

    def is_inherited(self, protocol: str, address: IPAddress, number: int) -> bool:
        """Return whether a socket of the previous agent is waiting for :meth:`bind`."""
        return bool(self._unclaimed) and f"{protocol} {address} {number}" in self._unclaimed

    def release(self, sock: socket.socket) -> None:
        """Close a socket. Its port is free after the next :meth:`park`."""
        self._keys.pop(sock, None)
        self._is_parked = False
        sock.close()

    def park(self) -> None:
        """Send the current sockets to the keeper process, which holds them across restarts."""
        if self._keeper is not None and not self._is_parked:
            with contextlib.suppress(OSError):  # If this fails, ports are free between daemons.
                Path(self._path).touch()
            entries = (Held(PORT, key, self._path, (), (sock,)) for sock, key in self._keys.items())
            self._keeper.hold(PORT, entries)
        self._is_parked = True

    def restored(self) -> None:
        """Release the ports inherited from the previous agent that are no longer needed."""
        while self._unclaimed:
            _, sock = self._unclaimed.popitem()
            self.release(sock)
        self.park()

    def close(self) -> None:
        """Close the sockets, unless a keeper process holds them."""
        if self._keeper is None:
            for sock in list(self._keys):
                self.release(sock)


def _bind(sock: socket.socket, protocol: str, address: tuple[str, int]) -> None:
    try:
        sock.bind(address)
    except OSError as error:
        if protocol != "tcp" or error.errno != errno.EADDRINUSE:
            raise
        # The previous owner's connections may linger. Clear SO_REUSEADDR again after binding,
        # because it would let other programs listen on the port.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(address)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
