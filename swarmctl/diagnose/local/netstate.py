"""Reads the network configuration of the calling thread's namespace with pyroute2."""

from __future__ import annotations

import socket
from typing import Any, Final

from pyroute2 import IPRoute, NetlinkError

from swarm.errors import HostError
from swarm.linux.ipv6 import kernel_has_ipv6

_NOISE: Final = frozenset(
    {"header", "attrs", "event", "__align", "IFLA_AF_SPEC", "IFLA_MAP", "IFLA_STATS", "UNKNOWN"}
)


def dump(*kinds: str) -> dict[str, list[dict[str, Any]]]:
    """Return links, addresses, routes or other kinds of object as JSON values (default: all).

    Raises:
        HostError: the kernel refuses a request.
    """
    families = (socket.AF_INET, socket.AF_INET6) if kernel_has_ipv6() else (socket.AF_INET,)
    try:
        with IPRoute() as netlink:
            readers = {
                "links": netlink.get_links,
                "addresses": netlink.get_addr,
                "routes": lambda: [
                    r for family in families for r in netlink.get_routes(family=family)
                ],
                "rules": lambda: [
                    r for family in families for r in netlink.get_rules(family=family)
                ],
                "neighbours": netlink.get_neighbours,
                "forwarding": lambda: netlink.fdb("dump"),
            }
            return {kind: _plain(list(readers[kind]())) for kind in kinds or readers}
    except (NetlinkError, OSError) as error:
        raise HostError(f"cannot read the network configuration: {error}") from error


def _plain(value: Any) -> Any:
    """Convert a netlink message to a dictionary. For example, ``IFLA_MTU`` becomes ``mtu``."""
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if not isinstance(value, dict):
        return value
    plain = {key: _plain(item) for key, item in value.items() if key not in _NOISE}
    for attribute in value.get("attrs", ()):
        if attribute[0] not in _NOISE:
            plain[attribute[0].partition("_")[2].lower()] = _plain(attribute[1])
    return plain
