"""The version of this release, and the check that managers apply to the versions of other nodes.

``docs/operations/upgrade.md#which-releases-work-together`` states the rule and its consequences.
Docker engines are exempt.

A new format in the log, in gossip or in an RPC takes two releases to introduce. The first release
can read it, and only the second writes it.
"""

from __future__ import annotations

import re

from swarm.errors import PreconditionError

VERSION = "0.14.0"
"""The version of Overswarm, from which the package metadata is generated.

Reading it from that metadata instead would cost every process 1 MiB.
"""

_MAX_SHOWN = 40
"""Number of characters of another node's version that an error repeats."""


def version() -> str:
    """Return the version of this program."""
    return VERSION


def require_compatible(who: str, theirs: str, ours: str = "") -> None:
    """Check that a running node is at most one minor release away from us.

    ``who`` names the node in the error.

    Raises:
        PreconditionError: the version is incompatible or malformed.
    """
    ours = ours or version()
    require_not_ahead(who, theirs, ours)
    major, minor = _release_untrusted(ours)
    if _release_untrusted(theirs) >= (major, minor - 1):
        return
    steps = f"drain it, disable its daemon, reboot it and install {ours}"
    if minor:
        steps = f"upgrade it to {major}.{minor - 1}.0 first, or {steps}"
    raise PreconditionError(
        f"{who} has Overswarm {theirs[:_MAX_SHOWN]}, which does not work with {ours}; {steps}"
    )


def require_not_ahead(who: str, theirs: str, ours: str = "") -> None:
    """Check that a version is at most one minor release ahead of ours.

    This is the whole rule for a stored version, because stored data of every release must open.

    Raises:
        PreconditionError: the version is too new or malformed.
    """
    ours = ours or version()
    major, minor = _release_untrusted(ours)
    if _release_untrusted(theirs) > (major, minor + 1):
        raise PreconditionError(
            f"{who} has Overswarm {theirs[:_MAX_SHOWN]}, which does not work with {ours}; "
            f"upgrade the older one to {major}.{minor + 1} first, "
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
        raise PreconditionError(f"{text[:_MAX_SHOWN]!r} is not a version of Overswarm")
    return int(match[1]), int(match[2])
