"""Checks for the privileges that labs, demos and many tests need.

The Makefile runs this file before it installs anything, so it uses only the standard library.
"""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_CLONE_NEWNET = 0x4000_0000
_CAP_NET_ADMIN = 12
_CAP_SYS_ADMIN = 21


def missing_privileges() -> str:
    """Return what this process needs to set up network namespaces, or "" if it can do that."""
    if _has_capabilities(_CAP_NET_ADMIN, _CAP_SYS_ADMIN):
        with ThreadPoolExecutor(1) as thread:
            if thread.submit(_may_set_up_namespace).result():
                return ""
    if os.geteuid() != 0:
        return "creating network namespaces requires root: use sudo"
    return (
        "creating network namespaces requires CAP_SYS_ADMIN, CAP_NET_ADMIN and a writable "
        "/proc/sys: in a container, use --privileged"
    )


def _has_capabilities(*numbers: int) -> bool:
    status = Path("/proc/self/status").read_bytes()
    effective = int(status.partition(b"\nCapEff:")[2].split()[0], 16)
    return all(effective >> number & 1 for number in numbers)


def _may_set_up_namespace() -> bool:
    """Try to set up a namespace in this thread. seccomp or a user namespace may forbid that."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open("rb") as home:
        if libc.setns(home.fileno(), _CLONE_NEWNET) or libc.unshare(_CLONE_NEWNET):
            return ctypes.get_errno() not in {errno.EPERM, errno.EACCES, errno.ENOSYS}
    return os.access("/proc/sys/net/ipv4/ip_forward", os.W_OK)


if __name__ == "__main__" and sys.platform == "linux" and (_missing := missing_privileges()):
    sys.exit(f"error: {_missing}")
