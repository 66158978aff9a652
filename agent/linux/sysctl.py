"""Reads and writes the sysctls of the calling thread's network namespace."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final, Self

from swarm.errors import HostError
from swarm.linux.ipv6 import kernel_has_ipv6

ROOT: Final = Path("/proc/sys")


class IpSysctls:
    """A context manager for efficient access to the ``net`` sysctls of one namespace.

    It keeps directories such as ``net/ipv4`` open, because the kernel finds them by searching those
    of all namespaces: with 2000 containers that takes up to 2 ms (``proc_sys_compare`` in Linux
    ``fs/proc/proc_sysctl.c``).
    """

    def __init__(self) -> None:
        self._directories: dict[str, int] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        while self._directories:
            os.close(self._directories.popitem()[1])

    def read(self, path: str) -> str | None:
        """Return a sysctl's value, or None if it does not exist."""
        try:
            with os.fdopen(self.open(path, os.O_RDONLY), encoding="ascii") as file:
                return file.read().strip()
        except OSError:
            if path.endswith("/disable_ipv6") and not kernel_has_ipv6():
                return "1"
            return None

    def write(self, path: str, value: str) -> None:
        """Set a sysctl's value.

        Raises:
            HostError: the kernel rejected it.
        """
        try:
            with os.fdopen(self.open(path, os.O_WRONLY), "w", encoding="ascii") as file:
                file.write(value)
        except OSError as error:
            if path.endswith("/disable_ipv6") and value == "1" and error.errno == errno.ENOENT:
                return  # a kernel without IPv6
            raise HostError(f"cannot set {path}: {error.strerror}") from error

    def open(self, path: str, flags: int) -> int:
        """Return a descriptor of a sysctl's file; raise OSError if there is none."""
        directory = path[: path.index("/", len("net/")) + 1]
        if directory not in self._directories:
            access = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
            self._directories[directory] = os.open(ROOT / directory, access)
        relative = path.removeprefix(directory)
        return os.open(relative, flags | os.O_CLOEXEC, dir_fd=self._directories[directory])


def read(path: str) -> str | None:
    """Return the value of a ``net`` sysctl, or None if it does not exist."""
    with IpSysctls() as sysctls:
        return sysctls.read(path)


def write(path: str, value: str) -> None:
    """Set the value of a ``net`` sysctl.

    Raises:
        HostError: the kernel rejected it.
    """
    with IpSysctls() as sysctls:
        sysctls.write(path, value)
