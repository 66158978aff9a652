"""The main loop of the helper process, which runs one call of libnftables at a time.

Its standard input is the channel to its owner. Each call brings the caller's netlink socket, so the
helper keeps nothing of a namespace between calls.
"""

from __future__ import annotations

import _thread
import ctypes
import errno
import fcntl
import marshal
import os
import resource
import select
import socket
import sys

from . import channel, library
from .relay import Relay

_NAME = b"swarm-nftables"
_LARGE = 1 << 14
"""Size in bytes of the commands or output after which free memory is returned to the kernel."""

_CLONE_NEWNET = 0x4000_0000
_PR_SET_NAME = 15
_SIOCGSKNS = 0x894C

_libc = ctypes.CDLL(None, use_errno=True)


def serve() -> None:
    """Answer calls until the owner closes the channel."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _libc.prctl(_PR_SET_NAME, _NAME)
    home = _leave_namespace()
    _thread.start_new_thread(_exit_with_owner, ())
    owner = socket.socket(fileno=0)
    try:
        loaded = library.load()
        while True:
            _answer(owner, library.Context(loaded), home)
    except (EOFError, ConnectionError):
        return
    except (OSError, library.UnusableError) as error:
        sys.exit(str(error))


def _leave_namespace() -> int | None:
    """Move into an empty network namespace, and return it, or None if that is not permitted.

    The helper starts in the namespace of the first caller, which it must not keep alive.
    """
    if _libc.unshare(_CLONE_NEWNET) < 0 and ctypes.get_errno() == errno.EPERM:
        return None  # The owner then has no other namespace either.
    return os.open("/proc/self/ns/net", os.O_RDONLY)


def _exit_with_owner() -> None:
    """End the process when its owner has ended, even if the library hangs."""
    hangup = select.poll()
    hangup.register(0, select.POLLHUP)
    hangup.poll()
    os._exit(0)


def _answer(owner: socket.socket, context: library.Context, home: int | None) -> None:
    request, descriptor = channel.receive(owner)
    commands, flags, tables, caller = marshal.loads(request)  # noqa: S302  # from the owner
    os.ftruncate(2, 0)  # The owner reads the messages of the call that has crashed.
    os.lseek(2, 0, os.SEEK_SET)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0, descriptor) as kernel:
        if home is not None:
            _enter_namespace_of(kernel)
        # The kernel's notifications name the thread that made a transaction.
        _libc.prctl(_PR_SET_NAME, caller)
        succeeded, output = _run(context, kernel, commands, flags, tables)
    _libc.prctl(_PR_SET_NAME, _NAME)
    if home is not None:
        _enter(home)
    os.dup2(0, context.descriptor)  # Drop our copy of the caller's socket.
    channel.send(owner, marshal.dumps((succeeded, output)))
    context.close()
    if len(commands) + len(output) > _LARGE and hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(ctypes.c_size_t(0))


def _run(
    context: library.Context,
    kernel: socket.socket,
    commands: bytes,
    flags: int,
    tables: frozenset[tuple[int, bytes]] | None,
) -> tuple[bool, bytes]:
    if tables is None:
        os.dup2(kernel.fileno(), context.descriptor)
        return context.run(commands, flags)
    relay = Relay(context.descriptor, kernel, tables)
    with relay:
        succeeded, output = context.run(commands, flags)
    if succeeded and not relay.has_connected:
        raise library.UnusableError("it did not read the ruleset in the expected order")
    return succeeded, output


def _enter_namespace_of(sock: socket.socket) -> None:
    """Enter a socket's network namespace, in which the library looks up interface names."""
    netns = fcntl.ioctl(sock, _SIOCGSKNS)
    try:
        _enter(netns)
    finally:
        os.close(netns)


def _enter(netns: int) -> None:
    if _libc.setns(netns, _CLONE_NEWNET) < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"setns: {os.strerror(number)}")
