"""The interface that dockerd moves into a container."""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from agent.linux.netlink import NETLINK_ROUTE
from agent.linux.rtnetlink import RouteSocket
from agent.linux.subscription import receive, subscribe
from agent.processes import readable
from swarm.linux.netns import in_netns

_LINK_GROUP: Final = 1  # RTNLGRP_LINK


async def await_link(netns: str, mac: str) -> str:
    """Wait until a namespace has an interface with this MAC address that is up, and return its name."""

    def watch() -> socket.socket:
        with in_netns(netns):
            return subscribe(NETLINK_ROUTE, (_LINK_GROUP,))

    def find() -> str:
        with in_netns(netns), RouteSocket() as netlink:
            return next((link.name for link in netlink.links() if link.mac == mac and link.up), "")

    with await asyncio.to_thread(watch) as changes:
        while not (name := await asyncio.to_thread(find)):
            await readable(changes.fileno())
            list(receive(changes))
    return name
