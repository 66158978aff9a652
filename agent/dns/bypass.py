"""Describes which queries of a container need not pass through its engine's DNS server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple


class DirectServer(NamedTuple):
    """A server that the engine forwards to, from the host's or the container's namespace."""

    address: str
    from_host: bool


class Bypass(NamedTuple):
    """Where a container's engine would forward a query, and which names it might answer itself.

    Only a container that is on none of the engine's own networks has one.

    Attributes:
        servers: empty if the engine has to forward the queries itself.
        engine_suffixes: domains in lower case with a leading dot. The engine might know these
            domains, their subdomains, and any name without a dot.
    """

    servers: tuple[DirectServer, ...]
    engine_suffixes: tuple[str, ...]

    def applies_to(self, name: str) -> bool:
        return "." in name and not f".{name}".endswith(self.engine_suffixes)


FindBypass = Callable[[str], Awaitable[Bypass | None]]
"""Returns the bypass for a container ID, or None if the engine must see all queries."""
