"""Waits for and renames the network interfaces that dockerd moves into containers."""

from __future__ import annotations

import asyncio
import re
import socket
from typing import Final

from agent.lifecycle.processes import readable
from agent.linux import rtnetlink
from agent.linux.netlink import NETLINK_ROUTE
from agent.linux.rtnetlink import RouteSocket
from agent.linux.subscription import receive, subscribe
from swarm.docker.interface_names import temporary_prefix
from swarm.errors import ConflictError, InvalidArgumentError
from swarm.linux.netns import in_netns

SYSCTLS_OPTION: Final = "com.docker.network.endpoint.sysctls"
"""Driver option that sets sysctls of the interface. dockerd applies them itself."""

_SYSCTL: Final = re.compile(r"net\.(\w+\.\w+)\.ifname(\.\w+)=", re.IGNORECASE)

_FREE_NAME: Final = re.compile(r"(?!(eth\d+|gw0|ingress0|lo|\.\.?)$)[^\s/:%]{1,15}", re.ASCII)
"""Pattern of valid interface names, excluding those that Docker or the agent may assign later."""

_LINK_GROUP: Final = 1  # RTNLGRP_LINK


async def await_link(netns: str, mac: str) -> str:
    """Wait for the interface with this MAC address to come up in ``netns``. Return its name."""

    def watch() -> socket.socket:
        with in_netns(netns):
            return subscribe(NETLINK_ROUTE, (_LINK_GROUP,))

    def find() -> str:
        with in_netns(netns), RouteSocket() as netlink:
            return next((link.name for link in netlink.links_with_mac(mac) if link.up), "")

    with await asyncio.to_thread(watch) as changes:
        while not (name := await asyncio.to_thread(find)):
            await readable(changes.fileno())
            list(receive(changes))
    return name


def has_default_route(netns: str) -> bool:
    """Return whether a container has an IPv4 default route. This call blocks."""
    with in_netns(netns), RouteSocket() as netlink:
        return any(route.target.prefixlen == 0 for route in netlink.routes(4))


def sysctl_names(option: object) -> tuple[str, ...]:
    """Return the sysctls that :data:`SYSCTLS_OPTION` sets, in the form ``ipv6.conf.accept_dad``."""
    return tuple(group + name for group, name in _SYSCTL.findall(str(option)))


def name_prefix(chosen: str, endpoint_id: str) -> str:
    """Return the prefix of a container's interface name, to which dockerd appends a number.

    A renamed interface keeps that name as an alternative one, so it must be free on the host too.
    """
    return temporary_prefix(endpoint_id) if _is_free(chosen) else "eth"


def _is_free(name: str) -> bool:
    return name.isascii() and _FREE_NAME.fullmatch(name) is not None


def rename_link(netns: str, old: str, new: str) -> None:
    """Rename an interface. As a side effect, it loses its IPv6 addresses and routes.

    This call blocks. It raises SwarmError or OSError on failure.
    """
    if not _is_free(new):
        raise InvalidArgumentError("this name is invalid, or reserved for other interfaces")
    with in_netns(netns), RouteSocket() as netlink:
        if netlink.link(new) is not None:
            raise ConflictError("the container has another interface with this name")
        index = netlink.index(old)
        # dockerd looks for the old name, to read the statistics and to remove the interface.
        for message in (*rtnetlink.rename_link(index, new), rtnetlink.add_altname(index, old)):
            netlink.request(message)
