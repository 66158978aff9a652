"""Lists the listening sockets in a container, and the processes that own them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux import sockets
from swarm.linux.netns import in_netns
from swarm.reports.facts import ListenerFacts

MAX_LISTENERS: Final = 100
_INODE: Final = re.compile(r"socket:\[(\d+)\]")


def listeners(netns: str) -> tuple[ListenerFacts, ...]:
    """Return a container's listening sockets, except those of the embedded DNS server.

    This function blocks, so call it in a worker thread.

    Raises:
        SwarmError: the namespace cannot be entered.
    """
    with in_netns(netns):
        namespace = Path("/proc/thread-self/ns/net").stat()
        listening = [sock for sock in sockets.listeners() if str(sock.ip) != NAME_SERVER]
    owners = dict(_owners(namespace)) if listening else {}
    return tuple(
        ListenerFacts(
            protocol=sock.protocol,
            address=str(sock.ip),
            port=sock.port,
            process=owners.get(sock.inode, ""),
        )
        for sock in listening[:MAX_LISTENERS]
    )


def _owners(namespace: os.stat_result) -> Iterator[tuple[str, str]]:
    """Yield the inode and process name of each socket held by a process in a network namespace."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if not os.path.samestat((process / "ns/net").stat(), namespace):
                continue
            name = (process / "comm").read_text().strip()
            for descriptor in (process / "fd").iterdir():
                if match := _INODE.fullmatch(str(descriptor.readlink())):
                    yield match[1], name
        except OSError:
            continue  # The process has exited.
