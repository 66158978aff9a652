"""Sends descriptors that stay in a socket's queue, without using up root's limit on them.

Linux counts such descriptors *in flight* for the sender's real user ID, across all containers. An
unprivileged process cannot send one while its user's count exceeds its own limit on open files
(``ETOOMANYREFS`` in unix(7)). So the sending thread briefly takes a real user ID that nobody else
has. Its effective user ID, and with it its privileges, stay the same.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from collections.abc import Iterator, Sequence
from typing import Final

import structlog

from swarm.linux import libc

UNUSED_UIDS: Final = (0xFFFF_FFF0, 0xFFFF)
"""User IDs that distributions never assign. A user namespace usually maps only the second."""

log = structlog.get_logger(component="descriptors")


def send_descriptors(channel: socket.socket, data: bytes, descriptors: Sequence[int]) -> None:
    """Send one message with descriptors over a unix socket. Raises OSError."""
    with _as_unused_user():
        socket.send_fds(channel, [data], descriptors)


@contextlib.contextmanager
def _as_unused_user() -> Iterator[None]:
    own = os.getuid()
    for uid in UNUSED_UIDS:
        try:
            libc.set_thread_real_uid(uid)
        except OSError:
            continue
        try:
            yield
        finally:
            libc.set_thread_real_uid(own)
        return
    _warn_once()
    yield


@functools.cache
def _warn_once() -> None:
    log.warning(
        "descriptors.limit_shared",
        reason="with hundreds of containers or ports, other programs of this user may be unable "
        f"to pass descriptors; give the daemon CAP_SETUID and the user ID {UNUSED_UIDS[-1]}",
    )
