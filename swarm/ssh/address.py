"""Parses the address of a daemon that is reached over SSH."""

from __future__ import annotations

import os
import re
from typing import Final, NamedTuple

from swarm.contract import SWARM_HOST
from swarm.errors import InvalidArgumentError

SCHEME: Final = "ssh://"

# ssh pastes both names into the shell command of a ProxyCommand or a Match, so they are restricted.
_ADDRESS: Final = (
    r"(?:(?P<user>\w[\w.@+-]*)@)?"
    r"(?:(?P<host>\w[\w.+-]*)|\[(?P<ipv6>[0-9a-fA-F:][\w:.%]*)\])"
    r"(?::(?P<port>[0-9]{1,5}))?/?"
)
_MAX_PORT: Final = 65535


class Address(NamedTuple):
    """An SSH destination. An empty ``user`` and the ``port`` 0 are left to ssh's configuration."""

    host: str
    user: str = ""
    port: int = 0

    def __str__(self) -> str:
        user = f"{self.user}@" if self.user else ""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{SCHEME}{user}{host}" + (f":{self.port}" if self.port else "")

    def login_command(self) -> str:
        """Return the command with which a person logs in there."""
        port = f"-p {self.port} " if self.port else ""
        return f"ssh {port}{self.user}@{self.host}" if self.user else f"ssh {port}{self.host}"


def is_remote(host: str | None) -> bool:
    """Return whether ``host``, or else ``SWARM_HOST``, selects a daemon over SSH."""
    return _selected(host).startswith(SCHEME)


def address_of(host: str | None) -> Address | None:
    """Return the address in ``host`` or ``SWARM_HOST``, or None if the daemon is local.

    Raises:
        InvalidArgumentError: the address is malformed.
    """
    if not is_remote(host):
        return None
    match = re.fullmatch(_ADDRESS, _selected(host).removeprefix(SCHEME))
    if match is None or not 0 < int(match["port"] or 1) <= _MAX_PORT:
        shown = re.sub(r"(?<=//)([^/@:]*):.*@", r"\1:***@", _selected(host))
        raise InvalidArgumentError(
            f"{shown!r} is not an SSH address: use ssh://[USER@]HOST[:PORT], with no password or"
            " path. Unusual names belong in ~/.ssh/config"
        )
    return Address(match["host"] or match["ipv6"], match["user"] or "", int(match["port"] or 0))


def _selected(host: str | None) -> str:
    return host or os.environ.get(SWARM_HOST, "")
