"""Redirects the engine's default socket path to our API (``replace-docker-socket``).

Unix sockets are found by inode, so the engine keeps serving under a second name, without a restart
or any change to its configuration. Its usual name becomes a symbolic link.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from pathlib import Path
from typing import Final

import structlog

from agent.lifecycle.processes import readable
from swarm.docker.activation import moved_socket
from swarm.linux import libc

DELAY: Final = 0.15
"""Seconds between the creation of an engine's socket and its redirection.

The engine must first set the socket's permissions through its path. The delay must be shorter than
the time until the engine starts the containers that mount the socket.
"""

_EVENTS: Final = libc.IN_CREATE | libc.IN_DELETE | libc.IN_MOVED_TO | libc.IN_MOVE_SELF

log = structlog.get_logger(component="api")


class Redirect:
    """Replaces the engine's socket path ``usual`` with a symbolic link to the socket ``ours``.

    Attributes:
        engine: the new path of the engine's socket, such as ``/run/docker-engine.sock``.
    """

    def __init__(self, usual: Path, ours: Path) -> None:
        self._usual = usual
        self.engine = moved_socket(usual)
        # Relative, so that it also works in containers that mount all of /run.
        self._target = os.path.relpath(ours.parent.resolve() / ours.name, usual.parent.resolve())
        self._problem = ""

    def apply(self) -> None:
        """Redirect the default socket path if it leads to the engine. Failures are only logged."""
        try:
            if self._is_applied():
                self._copy_group(self._usual)
                return
            if not os.path.lexists(self._usual):
                return
            if stat.S_ISDIR(self._usual.lstat().st_mode):
                return  # the engine cannot have started
            staged = self._usual.with_name(f".{self._usual.name}.new")
            # The usual path works at every moment. If it is a link to the engine, that link is
            # kept.
            staged.unlink(missing_ok=True)
            os.link(self._usual, staged, follow_symlinks=False)
            staged.replace(self.engine)
            staged.unlink(missing_ok=True)  # The rename keeps it if both names are one file.
            staged.symlink_to(self._target)
            self._copy_group(staged)
            staged.replace(self._usual)
        except OSError as error:
            if str(error) != self._problem:
                log.warning("docker_socket.not_replaced", reason=str(error))
            self._problem = str(error)
        else:
            log.info("docker_socket.replaced", path=str(self._usual), engine=str(self.engine))

    async def run(self) -> None:
        """Redirect the path again whenever the engine has created a new socket, until cancelled.

        This polls only while the path is not redirected or its directory cannot be watched. An
        empty directory may be replaced without an event, if an old socket in it is still open.
        """
        watch = None
        try:
            while True:
                await asyncio.sleep(DELAY)
                try:
                    if watch is None:
                        watch = libc.inotify(self._usual.parent, _EVENTS)
                    # The directory may have been replaced.
                    libc.inotify_add_watch(watch, self._usual.parent, _EVENTS)
                    with contextlib.suppress(BlockingIOError):
                        os.read(watch, 1 << 16)
                except OSError:
                    self.apply()
                    continue
                self.apply()
                if self._is_applied():
                    await readable(watch)
        finally:
            if watch is not None:
                os.close(watch)

    def undo(self) -> None:
        """Restore the engine's socket to its default path. Failures are only logged."""
        try:
            if not self._is_applied():
                return
            if os.path.lexists(self.engine):
                self.engine.replace(self._usual)
            else:
                self._usual.unlink()
        except OSError as error:
            log.warning("docker_socket.not_restored", reason=str(error))
        else:
            log.info("docker_socket.restored", path=str(self._usual))

    def _copy_group(self, link: Path) -> None:
        """Give a link its socket's group, which scripts read with ``stat`` for ``--group-add``."""
        with contextlib.suppress(FileNotFoundError):
            os.lchown(link, -1, link.stat().st_gid)

    def _is_applied(self) -> bool:
        """Return whether the default socket path is a symbolic link to our socket."""
        directory = self._usual.parent
        return self._usual.is_symlink() and (
            os.path.realpath(self._usual) == os.path.realpath(directory / self._target)
        )
