"""Raises the limit on open files, and reserves the low descriptors for the daemon's own work.

Sockets that exist in thousands, such as those of containers and published ports, get high numbers.
When those run out, the daemon can still open files and connections.
"""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import socket
from typing import Final

FIRST_HIGH: Final = 1024
"""The lowest file descriptor that is not reserved."""

MOST_FILES: Final = 1 << 20
"""Upper bound for the open file limit. The systemd unit sets the same value."""


def allow_many() -> int:
    """Raise the open file limit as far as allowed, up to :data:`MOST_FILES`, and return it.

    The usual default of 1024 is too low, because each container needs at least two descriptors.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MOST_FILES if hard == resource.RLIM_INFINITY else min(hard, MOST_FILES)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted


def lifted(sock: socket.socket) -> socket.socket:
    """Move a socket to a descriptor of 1024 or above, and return the new socket.

    The original is closed. If the open file limit is too low, the socket is returned unchanged.

    Raises:
        OSError: too many files are open. The original socket is still usable.
    """
    if sock.fileno() >= FIRST_HIGH:
        return sock
    try:
        number = fcntl.fcntl(sock.fileno(), fcntl.F_DUPFD_CLOEXEC, FIRST_HIGH)
    except OSError as error:
        if error.errno == errno.EINVAL:  # beyond RLIMIT_NOFILE
            return sock
        raise
    high = socket.socket(fileno=number)
    high.settimeout(sock.gettimeout())
    sock.close()
    return high


def lifted_if_plenty(descriptor: int) -> int | None:
    """Duplicate a descriptor to a number of 1024 or above.

    Return None if half of the process's descriptors are already in use.
    """
    try:
        number = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FIRST_HIGH)
    except OSError:
        return None
    if number < resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2:
        return number
    os.close(number)
    return None
