"""Detects a user namespace, as in an unprivileged LXC container, and sizes socket buffers in one.

Root of a user namespace controls its own network namespaces, but within the machine's limits.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Final

IN_USER_NAMESPACE: Final = "in a user namespace, such as an unprivileged LXC container"
ON_OUTER_HOST: Final = "on the machine that runs this container"
USE_PRIVILEGED_HOST: Final = "use a virtual machine or a privileged container"

SOCKET_BUFFER: Final = 4 << 20
"""Size in bytes of the socket buffers that the machine should allow."""

_INITIAL_INODE: Final = 0xEFFFFFFD  # PROC_USER_INIT_INO, linux/proc_ns.h
_FORCED: Final = {socket.SO_SNDBUF: 32, socket.SO_RCVBUF: 33}  # SO_*BUFFORCE, asm-generic/socket.h


def in_user_namespace() -> bool:
    """Return whether this process runs in a user namespace other than the initial one."""
    try:
        return Path("/proc/self/ns/user").stat().st_ino != _INITIAL_INODE
    except FileNotFoundError:  # The kernel has no user namespaces.
        return False


def set_buffer(sock: socket.socket, option: int, size: int) -> None:
    """Set ``SO_RCVBUF`` or ``SO_SNDBUF`` to ``size``, or to the most that the kernel allows.

    Only root of the initial user namespace may exceed ``net.core.rmem_max`` and ``wmem_max``.
    """
    try:
        sock.setsockopt(socket.SOL_SOCKET, _FORCED[option], size)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, option, size)
