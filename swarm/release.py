"""Release compatibility: each release works with the ones directly before and after it.

So a cluster can be upgraded one node at a time, from each minor release to the next. Managers and nodes check
this when they connect. Docker engines have no such version.

A release that needs something new in the log, in gossip or in a call reads it first; only the next one writes it.
"""

from __future__ import annotations

import re

from swarm.errors import PreconditionError

VERSION = "0.5.0"
"""The package gets its version from here. Reading it from the package would cost every process 1 MiB."""

_OLDEST = {(0, 3): 1, (0, 4): 1, (0, 5): 1}
"""The oldest minor release that a release accepts, where that is not the one before it."""


def version() -> str:
    """Return the version of this program."""
    return VERSION


def require_compatible(who: str, theirs: str, ours: str = "") -> None:
    """Check that another node's version works with ours; ``who`` names the node in the error.

    Raises:
        PreconditionError: it does not, or it is no version.
    """
    ours = ours or version()
    major, minor = _release_untrusted(ours)
    other_major, other_minor = _release_untrusted(theirs)
    if other_major == major and _OLDEST.get((major, minor), minor - 1) <= other_minor <= minor + 1:
        return
    older = min((major, minor), (other_major, other_minor))
    raise PreconditionError(
        f"{who} has Overswarm {theirs}, which does not work with {ours}: "
        f"upgrade the older one to {older[0]}.{older[1] + 1} first, and then to each further minor release"
    )


def _release_untrusted(text: str) -> tuple[int, int]:
    found = re.match(r"(\d{1,6})\.(\d{1,6})(?!\d)", text, re.ASCII)
    if found is None:
        raise PreconditionError(f"{text[:40]!r} is not a version of Overswarm")
    return int(found[1]), int(found[2])
