"""Keeps an exec whose stream we have cut from looking successful.

A client cannot tell the end of an exec's output from a lost connection. It then asks for the exit
code, and takes a program that is still running, or that has read only half of its input, for a
success. So each stream has a file, which is locked by the process that carries it, and removed when
the client or the engine ends it. A file without a lock marks a cut, even after SIGKILL.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import structlog

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.exchange import Exchange

_ROUTE: Final = re.compile(r"/exec/(?P<id>[0-9a-f]{64})/(?P<action>start|json)$")

_CUT: Final = (
    "Overswarm lost the connection to this command, so its input or output may be incomplete:"
    " check its effects, and run it again"
)

log = structlog.get_logger(component="engineapi")


class ExecStreams:
    """Records the streams of execs in ``directory``, which all API processes share."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def guard(self, exchange: Exchange) -> contextlib.AbstractContextManager[None]:
        """Return the context in which to answer a request.

        Raises:
            RefusedError: the request asks for the result of an exec whose stream was cut.
        """
        if route := _ROUTE.search(exchange.head.path):
            path = self._directory / route["id"]
            if route["action"] == "start":
                return _recorded(path, exchange)
            if _is_cut(path):
                raise RefusedError(500, _CUT, reason="DATA_LOSS")
        return contextlib.nullcontext()


@contextlib.contextmanager
def _recorded(path: Path, exchange: Exchange) -> Iterator[None]:
    """Hold a stream's file. It stays if the request is cancelled, handed over or hits a bug."""

    def forget() -> None:
        if exchange.lock is not None and not exchange.client.is_abandoned:
            path.unlink(missing_ok=True)

    if exchange.lock is None:
        exchange.lock = _create_locked(path)
    try:
        yield
    except (ConnectionError, RefusedError):
        forget()
        raise
    else:
        forget()
    finally:
        if exchange.lock is not None:
            os.close(exchange.lock)


def _create_locked(path: Path) -> int | None:
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:  # The engine refuses to start an exec twice.
        return None
    except OSError as error:
        log.warning("exec.unrecorded", reason=str(error))
        return None
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    return descriptor


def _is_cut(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (FileNotFoundError, BlockingIOError):
        return False
    return path.exists()  # Another process may have just finished the stream.
