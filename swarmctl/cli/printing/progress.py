"""Shows that a long operation is under way."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from swarmctl.cli.printing.output import print_warning


class ProgressLine:
    """Shows an operation's current step on stderr, with a spinner if that is a terminal."""

    def __init__(self) -> None:
        from rich.console import Console

        console = Console(stderr=True, highlight=False)
        self._spinner = console.status("") if console.is_terminal else None

    def step(self, text: str) -> None:
        if self._spinner is None:
            print(f"==> {text}", file=sys.stderr)
        else:
            self._spinner.update(text)

    def warn(self, text: str) -> None:
        print_warning(text)

    def __enter__(self) -> Self:
        if self._spinner is not None:
            self._spinner.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._spinner is not None:
            self._spinner.stop()


@contextmanager
def spinner(text: str) -> Iterator[None]:
    """Show a spinner while the block runs, if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield
        return
    with ProgressLine() as progress:
        progress.step(text)
        yield
