"""The version of this release, and the check that managers apply to the versions of other nodes.

``docs/operations/upgrade.md#which-releases-work-together`` states the rule and its consequences.
Docker engines are exempt.

A new format in the log, in gossip or in an RPC takes two releases to introduce. The first release
can read it, and only the second writes it. A worker can be many releases older than its managers,
so they must keep serving the older formats.
"""

from __future__ import annotations

import re

from swarm.errors import PreconditionError

VERSION = "0.14.0"
"""The version of Overswarm, from which the package metadata is generated.

Reading it from that metadata instead would cost every process 1 MiB.
"""


def version() -> str:
    """Return the version of this program."""
    return VERSION


def require_compatible(who: str, theirs: str, ours: str = "") -> None:
    """Check that a node has our major version, and is at most one minor release ahead of ours.

    ``who`` names the node in the error.

    Raises:
        PreconditionError: the version is incompatible or malformed.
    """
    ours = ours or version()
    major, minor = _release_untrusted(ours)
    other_major, other_minor = _release_untrusted(theirs)
    if other_major == major and other_minor <= minor + 1:
        return
    older_major, older_minor = min((major, minor), (other_major, other_minor))
    raise PreconditionError(
        f"{who} has Overswarm {theirs}, which does not work with {ours}: "
        f"upgrade the older one to {older_major}.{older_minor + 1} first, "
        "and then to each further minor release"
    )


def require_compatible_server(host: str, theirs: str, ours: str = "") -> None:
    """Check that a host that is managed over SSH is at most one minor release away from us.

    Raises:
        PreconditionError: the version is incompatible or malformed.
    """
    ours = ours or version()
    client, server = _release_untrusted(ours), _release_untrusted(theirs)
    if client[0] == server[0] and abs(client[1] - server[1]) <= 1:
        return
    wanted = f"{server[0]}.{server[1]}"
    remedy = f"upgrade the server, or install the client of {wanted} here"
    if client < server:
        remedy = f"upgrade this client to {wanted}"
    raise PreconditionError(
        f"{host} has Overswarm {theirs}, which does not work with this client's {ours}: {remedy}"
    )


def _release_untrusted(text: str) -> tuple[int, int]:
    match = re.match(r"(\d{1,6})\.(\d{1,6})(?!\d)", text, re.ASCII)
    if match is None:
        raise PreconditionError(f"{text[:40]!r} is not a version of Overswarm")
    return int(match[1]), int(match[2])
