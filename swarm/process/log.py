"""Logging with structlog: coloured text on a terminal, otherwise one JSON object per line."""

from __future__ import annotations

import contextlib
import faulthandler
import logging
import sys
from typing import Final, TextIO

import structlog
from structlog.tracebacks import ExceptionDictTransformer

_MAX_FRAMES: Final = 50
_STDERR: Final = 2

LEVELS: Final = ("debug", "info", "warning", "error")


def configure(*, level: str = "info", stream: TextIO | None = None) -> None:
    """Set up logging, once per process and before any other component starts.

    A crash in native code then prints the stacks of all threads to standard error.

    Args:
        level: one of :data:`LEVELS`.
        stream: the stream to write to. The default is standard error.
    """
    out = sys.stderr if stream is None else stream
    if not faulthandler.is_enabled():
        faulthandler.enable(_STDERR)
    renderer: structlog.types.Processor
    if out.isatty():
        renderer = structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
    else:
        renderer = structlog.processors.JSONRenderer()
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *_tracebacks(out),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelName(level.upper())),
        logger_factory=lambda *_: _Writer(stream),
        cache_logger_on_first_use=True,
    )


class _Writer:
    """A log writer that ignores I/O errors, so that a full disk does not break the caller."""

    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream

    def msg(self, message: str) -> None:
        out = self._stream or sys.stderr  # Daemons replace it: see swarm.process.stderr.
        with contextlib.suppress(OSError):
            out.write(f"{message}\n")
            out.flush()

    debug = info = warning = error = critical = exception = msg


def _tracebacks(out: TextIO) -> list[structlog.types.Processor]:
    """Return the log processors that make events safe to write to ``out``.

    Tracebacks omit local variables, which may hold keys and tokens.
    """
    if out.isatty():
        return [_printable]
    without_locals = ExceptionDictTransformer(show_locals=False, max_frames=_MAX_FRAMES)
    return [structlog.processors.ExceptionRenderer(without_locals)]


def _printable(_: object, __: str, event: structlog.types.EventDict) -> structlog.types.EventDict:
    """Replace control characters in a log event, so that remote input cannot alter a terminal."""
    cleaned = dict(event)
    for key, value in event.items():
        if isinstance(value, str):
            cleaned[key] = "".join(char if char.isprintable() else "?" for char in value)
    return cleaned
