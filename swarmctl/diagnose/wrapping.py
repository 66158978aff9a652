"""Breaks long lines between words, but never inside a command, which must stay fit for pasting."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterator
from typing import Final

MIN_WIDTH: Final = 30
"""Minimum number of characters for the text on each line, however narrow the terminal is."""

_PROGRAMS: Final = (
    r"swarm|docker|podman|systemctl|sysctl|modprobe|ethtool|ip|nft|ip6?tables[\w-]*|ufw"
    r"|firewall-cmd|apt-get|dnf|echo"
)
_FINAL_COMMAND: Final = re.compile(rf"(?:^|(?<=: )|(?<=run )|(?<=then ))(?:{_PROGRAMS}) .*")
"""A command without quotes. It extends to the end of the text."""
_OPENING_QUOTE: Final = re.compile(r"(?<![^ (])'")
_CLOSING_QUOTE: Final = re.compile(r"(?<=[^ (])'(?='*[.,:;)]*$)")


def line_width() -> int | None:
    """Return the width of the output, or None if it is redirected: scripts search whole lines."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def wrap(text: str, indent: int, width: int | None) -> str:
    """Wrap a text that begins in column ``indent``, and indent the further lines as much."""
    if width is None:
        return text
    room = max(width - indent, MIN_WIDTH)
    lines: list[str] = []
    for piece in _unbreakable_pieces(text):
        if lines and len(lines[-1]) + 1 + len(piece) <= room:
            lines[-1] += f" {piece}"
        else:
            lines.append(piece)
    return f"\n{'':<{indent}}".join(lines)


def _unbreakable_pieces(text: str) -> Iterator[str]:
    """Split a text into words, quotations and commands."""
    start = position = depth = 0
    for word in text.split(" "):
        if not depth and _FINAL_COMMAND.match(text, position):
            break
        depth += len(_OPENING_QUOTE.findall(word)) - len(_CLOSING_QUOTE.findall(word))
        depth = max(depth, 0)  # after a possessive, as in "the nodes' clocks"
        position += len(word) + 1
        if not depth:
            yield text[start : position - 1]
            start = position
    if text[start:]:
        yield text[start:]
