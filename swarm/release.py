"""Release compatibility: each release works with the ones directly before and after it.

This allows a cluster to be upgraded one node at a time, from each minor release to the next.
Managers and nodes check versions when they connect. Docker engines are exempt.

A new format in the log, in gossip or in an RPC takes two releases to introduce. The first release
can read it, and only the second writes it.
"""

from __future__ import annotations

import re

from swarm.errors import PreconditionError

VERSION = "0.11.0"
"""The version of Overswarm, from which the package metadata is generated.

Reading it from that metadata instead would cost every process 1 MiB.
"""

_OLDEST = {(0, minor): 1 for minor in range(3, 12)}
"""Maps a (major, minor) release to the oldest minor version that it can share a cluster with.

For a release that is not listed, this is its direct predecessor.
"""


def version() -> str:
    """Return the version of this program."""
    return VERSION


def require_compatible(who: str, theirs: str, ours: str = "") -> None:
    """Check that another node's version works with ours; ``who`` names the node in the error.

    Raises:
        PreconditionError: the version is incompatible or malformed.
    """
    ours = ours or version()
    major, minor = _release_untrusted(ours)
    other_major, other_minor = _release_untrusted(theirs)
    oldest_minor = _OLDEST.get((major, minor), minor - 1)
    if other_major == major and oldest_minor <= other_minor <= minor + 1:
        return
    older_major, older_minor = min((major, minor), (other_major, other_minor))
    raise PreconditionError(
        f"{who} has Overswarm {theirs}, which does not work with {ours}: "
        f"upgrade the older one to {older_major}.{older_minor + 1} first, "
        "and then to each further minor release"
    )


def _release_untrusted(text: str) -> tuple[int, int]:
    match = re.match(r"(\d{1,6})\.(\d{1,6})(?!\d)", text, re.ASCII)
    if match is None:
        raise PreconditionError(f"{text[:40]!r} is not a version of Overswarm")
    return int(match[1]), int(match[2])
