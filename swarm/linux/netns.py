"""Enters and creates network namespaces, and keeps them alive under a name.

Each thread has its own current namespace, and a socket always stays in the namespace in which it
was created. Use this module only in worker threads, never in the event loop.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from swarm.errors import HostError, InvalidArgumentError, InvariantError, NotFoundError
from swarm.linux import libc

_OWN: Final = "/proc/thread-self/ns/net"
_READ: Final = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK  # opening a FIFO must not block
_NS_GET_NSTYPE: Final = 0xB703  # linux/nsfs.h


def open_netns(path: str | os.PathLike[str]) -> int:
    """Open a network namespace and return a descriptor, which keeps it alive until it is closed.

    Raises:
        NotFoundError: there is nothing at ``path``; its process may have ended.
        InvalidArgumentError: ``path`` is not a path, or not of a network namespace.
        HostError: the namespace may not be opened.
    """
    try:
        descriptor = os.open(path, _READ)
    except (FileNotFoundError, ProcessLookupError, NotADirectoryError) as error:
        raise NotFoundError(f"network namespace {os.fspath(path)} does not exist") from error
    except OSError as error:
        raise HostError(f"network namespace {os.fspath(path)} cannot be opened: {error}") from error
    except ValueError as error:
        raise InvalidArgumentError(f"{os.fspath(path)!r} is not a path: {error}") from error
    if not _is_netns(descriptor):
        os.close(descriptor)
        raise InvalidArgumentError(f"{os.fspath(path)} is not a network namespace")
    return descriptor


def _is_netns(descriptor: int) -> bool:
    try:
        return fcntl.ioctl(descriptor, _NS_GET_NSTYPE) == libc.CLONE_NEWNET
    except OSError:
        return False


def netns_exists(path: str | os.PathLike[str]) -> bool:
    """Return whether there is a network namespace at ``path``."""
    try:
        os.close(open_netns(path))
    except (NotFoundError, InvalidArgumentError, HostError):
        return False
    return True


def own_netns() -> int:
    """Return a new descriptor of the calling thread's network namespace."""
    return os.open(_OWN, os.O_RDONLY | os.O_CLOEXEC)


def same_netns(one: int, other: int) -> bool:
    """Return whether two descriptors refer to the same namespace."""
    return os.path.sameopenfile(one, other)


@contextlib.contextmanager
def in_netns(target: str | os.PathLike[str] | int) -> Iterator[None]:
    """Run the body of the ``with`` statement inside a network namespace.

    Only the calling thread moves; threads that it starts inside stay there.

    Args:
        target: a path, or a descriptor (which stays open).

    Raises:
        NotFoundError: the path does not exist.
        InvalidArgumentError: it is not a network namespace.
        HostError: entering is not permitted.
        InvariantError: the thread could not return; it must not be used any more.
    """
    with _returning():
        descriptor = target if isinstance(target, int) else open_netns(target)
        try:
            libc.setns(descriptor, libc.CLONE_NEWNET)
        except OSError as error:
            raise HostError(f"cannot enter the network namespace: {error}") from error
        finally:
            if not isinstance(target, int):
                os.close(descriptor)
        yield


@contextlib.contextmanager
def in_new_netns() -> Iterator[None]:
    """Run the ``with`` block in a new, temporary network namespace.

    The namespace is destroyed when the block has ended and its last socket is closed.

    Raises:
        OSError: the privilege is missing.
        InvariantError: the thread could not return; it must not be used any more.
    """
    with _returning():
        libc.unshare(libc.CLONE_NEWNET)
        yield


@contextlib.contextmanager
def _returning() -> Iterator[None]:
    """Restore the calling thread's network namespace when the ``with`` block ends."""
    home = own_netns()
    try:
        yield
    finally:
        try:
            libc.setns(home, libc.CLONE_NEWNET)
        except OSError as error:  # pragma: no cover  # only if a privilege was dropped inside
            raise InvariantError(f"thread is lost in a network namespace: {error}") from error
        finally:
            os.close(home)


class NetnsDirectory:
    """A directory of bind mounts that keeps named network namespaces alive across restarts.

    The directory is a private mount. Otherwise, every service that starts later would get copies of
    the mounts, which would keep removed namespaces alive. If this process runs in a container, the
    mounts must propagate to the host instead, because the container's mounts end with it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._mounted = False
        self._mounting = threading.Lock()

    def names(self) -> tuple[str, ...]:
        """Return the names of all namespaces, skipping files that a crash left without a mount."""
        if not self._directory.is_dir():
            return ()
        return tuple(sorted(path.name for path in self._directory.iterdir() if netns_exists(path)))

    def path(self, name: str) -> Path:
        return self._directory / name

    def is_lasting(self) -> bool:
        """Return whether the namespaces will outlive this process.

        They do if the directory's mount is visible to PID 1.
        """
        self._mount_directory()
        return _is_mounted(str(self._directory.resolve()), process="1")

    def create(self, name: str) -> None:
        """Create a named network namespace.

        Raises:
            HostError: the privilege is missing.
        """
        path = self.path(name)
        try:
            self._mount_directory()
            path.touch(mode=0o400)
            with in_new_netns():
                libc.mount(_OWN, str(path), flags=libc.MS_BIND)
        except OSError as error:
            raise HostError(f"cannot create a network namespace: {error}") from error

    def keep(self, name: str, source: str | os.PathLike[str]) -> None:
        """Give a name to an existing namespace, which then outlives its processes.

        Raises:
            NotFoundError: ``source`` does not exist.
            InvalidArgumentError: it is not a network namespace.
            HostError: the privilege is missing.
        """
        path = self.path(name)
        try:
            self._mount_directory()
            path.touch(mode=0o400)
            with in_netns(source):
                libc.mount(_OWN, str(path), flags=libc.MS_BIND)
        except OSError as error:
            raise HostError(f"cannot keep a network namespace: {error}") from error

    def remove(self, name: str) -> None:
        """Remove a namespace's name. The kernel destroys the namespace once it is unused."""
        path = self.path(name)
        _unmount_all(path)
        path.unlink(missing_ok=True)  # this also detaches copies of the mount in other namespaces

    def remove_directory(self) -> None:
        """Unmount all namespaces and remove the directory."""
        if self._directory.is_dir():
            for path in self._directory.iterdir():
                self.remove(path.name)
            _unmount_all(self._directory)
            with contextlib.suppress(FileNotFoundError):
                self._directory.rmdir()

    def _mount_directory(self) -> None:
        with self._mounting:  # a second mount would hide the namespaces in the first
            if self._mounted and self._directory.is_dir():
                return
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            target = str(self._directory.resolve())
            if not _is_mounted(target):
                libc.mount(target, target, flags=libc.MS_BIND)
                if _in_first_mount_namespace():
                    libc.mount("none", target, flags=libc.MS_PRIVATE)
            self._mounted = True  # with thousands of mounts, looking for it takes milliseconds


def _in_first_mount_namespace() -> bool:
    """Return whether this thread shares the mount namespace of PID 1.

    This compares mount IDs, because reading the namespace itself needs additional capabilities.
    """
    init_mount_id, _, _ = _mounts("1")[0].partition(" ")
    own_mount_id, _, _ = _mounts("thread-self")[0].partition(" ")
    return init_mount_id == own_mount_id


def _is_mounted(target: str, process: str = "thread-self") -> bool:
    """Return whether ``target`` is a mount point for a process.

    Unlike ``os.path.ismount``, this recognises a directory that is bind-mounted onto itself.
    """
    return any(
        line.split(" ")[4].encode().decode("unicode_escape") == target for line in _mounts(process)
    )


def _mounts(process: str) -> list[str]:
    return Path("/proc", process, "mountinfo").read_text(encoding="utf-8").splitlines()


def _unmount_all(path: Path) -> None:
    with contextlib.suppress(OSError):
        while True:
            libc.unmount(str(path), flags=libc.MNT_DETACH)
