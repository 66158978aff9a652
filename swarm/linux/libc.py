"""Wrappers for system calls that some builds of Python lack. They raise OSError on failure."""

from __future__ import annotations

import ctypes
import errno
import os

IP_FREEBIND = 15
CLONE_FS = 0x200
CLONE_NEWNS = 0x2_0000
CLONE_NEWUTS = 0x0400_0000
CLONE_NEWNET = 0x4000_0000
MS_RDONLY = 0x1
MS_NOSUID = 0x2
MS_NODEV = 0x4
MS_NOEXEC = 0x8
MS_REMOUNT = 0x20
MS_BIND = 0x1000
MS_REC = 0x4000
MS_PRIVATE = 0x4_0000
MS_SHARED = 0x10_0000
MNT_DETACH = 0x2
IN_MOVED_TO = 0x80
IN_CREATE = 0x100
IN_DELETE = 0x200
IN_MOVE_SELF = 0x800
_MFD_CLOEXEC = 0x1
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
"""System call numbers, which are the same on all architectures except Alpha and MIPS.

glibc has wrappers for these calls only since version 2.36.
"""
_SETRESUID = {"x86_64": 117, "aarch64": 147}
"""System call numbers of setresuid, by architecture."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mount.argtypes = (
    ctypes.c_char_p,
    ctypes.c_char_p,
    ctypes.c_char_p,
    ctypes.c_ulong,
    ctypes.c_char_p,
)


def _check(result: int, what: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
    return result


def _syscall(what: str, *words: int) -> int:
    return _check(_libc.syscall(*map(ctypes.c_long, words)), what)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process, and is closed on exec."""
    return _syscall("pidfd_open", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to the process that a descriptor refers to."""
    _syscall("pidfd_send_signal", _PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def set_thread_real_uid(uid: int) -> None:
    """Change the real user ID of the calling thread. ``os.setresuid`` would change all threads."""
    number = _SETRESUID.get(os.uname().machine)
    if number is None or ctypes.sizeof(ctypes.c_long) != ctypes.sizeof(ctypes.c_int64):
        raise OSError(errno.ENOSYS, "setresuid: this architecture is not supported")
    _syscall("setresuid", number, uid, -1, -1)


def inotify(path: os.PathLike[str], mask: int) -> int:
    """Return a non-blocking descriptor that reports the given events of a file or directory."""
    descriptor = _check(_libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), "inotify_init1")
    try:
        inotify_add_watch(descriptor, path, mask)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def inotify_add_watch(descriptor: int, path: os.PathLike[str], mask: int) -> None:
    """Make a descriptor from :func:`inotify` report the events of a path. Idempotent."""
    _check(_libc.inotify_add_watch(descriptor, os.fsencode(path), mask), "inotify_add_watch")


def ptrace(request: int, pid: int, data: int = 0) -> None:
    """Make a ptrace request that takes no address and returns no value."""
    _check(_libc.ptrace(request, pid, None, ctypes.c_void_p(data)), "ptrace")


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, which is closed on exec."""
    return _check(_libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC), "memfd_create")


def unshare(flags: int) -> None:
    """Move the calling thread into new namespaces."""
    _check(_libc.unshare(flags), "unshare")


def setns(descriptor: int, kind: int) -> None:
    """Move the calling thread into an existing namespace."""
    _check(_libc.setns(descriptor, kind), "setns")


def disconnect(descriptor: int) -> None:
    """Disconnect a UDP socket, which also releases a port that the kernel chose for it."""
    unspecified = bytes(16)  # a sockaddr of the family AF_UNSPEC
    _check(_libc.connect(descriptor, unspecified, len(unspecified)), "disconnect")


def mount(source: str, target: str, *, flags: int) -> None:
    """Bind-mount a file or directory at ``target``, or change the flags of an existing mount."""
    result = _libc.mount(os.fsencode(source), os.fsencode(target), None, flags, None)
    _check(result, f"mount {source} on {target}")


def mount_tmpfs(target: str, options: str) -> None:
    """Mount a new tmpfs at ``target``, with the flags nodev and nosuid."""
    flags = MS_NOSUID | MS_NODEV
    result = _libc.mount(b"tmpfs", os.fsencode(target), b"tmpfs", flags, options.encode())
    _check(result, f"mount tmpfs on {target}")


def unmount(target: str, *, flags: int = 0) -> None:
    """Unmount the file system at ``target``."""
    _check(_libc.umount2(os.fsencode(target), flags), f"unmount {target}")


def malloc_trim() -> None:
    """Release the C heap's free pages to the kernel. This does nothing without glibc."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(ctypes.c_size_t(0))
