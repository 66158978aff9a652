"""Lists the listening sockets in a container, and the processes that own them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux import sockets
from swarm.facts import ListenerFacts
from swarm.linux.netns import in_netns

MAX_LISTENERS: Final = 100
_INODE: Final = re.compile(r"socket:\[(\d+)\]")


def listeners(netns: str) -> tuple[ListenerFacts, ...]:
    """Return the sockets of a container, except for our name server. Blocks; call it in a worker thread.

    Raises:
        SwarmError: the namespace cannot be entered.
    """
    found: dict[str, ListenerFacts] = {}
    with in_netns(netns):
        namespace = Path("/proc/thread-self/ns/net").stat()
        for each in sockets.listeners():
            address = str(each.ip)
            if address != NAME_SERVER and len(found) < MAX_LISTENERS:
                found[each.inode] = ListenerFacts(
                    protocol=each.protocol, address=address, port=each.port
                )
    owners = dict(_owners(namespace, found)) if found else {}
    return tuple(
        ListenerFacts(
            protocol=facts.protocol,
            address=facts.address,
            port=facts.port,
            process=owners.get(inode, ""),
        )
        for inode, facts in found.items()
    )


def _owners(
    namespace: os.stat_result, inodes: dict[str, ListenerFacts]
) -> Iterator[tuple[str, str]]:
    """Yield inode and process name of sockets in a namespace."""
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        try:
            if not os.path.samestat((process / "ns/net").stat(), namespace):
                continue
            name = (process / "comm").read_text().strip()
            for descriptor in (process / "fd").iterdir():
                match = _INODE.fullmatch(str(descriptor.readlink()))
                if match is not None and match[1] in inodes:
                    yield match[1], name
        except OSError:
            continue  # it has ended
