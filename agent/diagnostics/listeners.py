"""Lists the listening sockets in a container, and the processes that own them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from agent.diagnostics.processes import Processes, socket_owners
from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux import sockets
from swarm.linux.netns import in_netns
from swarm.reports.facts import ListenerFacts

MAX_LISTENERS: Final = 100


def listeners(netns: str) -> tuple[ListenerFacts, ...]:
    """Return a container's listening sockets, with the names of their processes.

    This function blocks, so call it in a worker thread.

    Raises:
        SwarmError: the namespace cannot be entered.
    """
    with in_netns(netns):
        listening = own_listeners()
    owners = dict(socket_owners(Processes().inside(netns))) if listening else {}
    return describe(listening, owners)


def own_listeners() -> list[sockets.Listener]:
    """Return the current namespace's listening sockets, except those of the embedded DNS server."""
    return [sock for sock in sockets.listeners() if str(sock.ip) != NAME_SERVER]


def describe(
    listening: Iterable[sockets.Listener], owners: Mapping[str, str]
) -> tuple[ListenerFacts, ...]:
    """Convert the first sockets to facts. ``owners`` has the names of processes, by inode."""
    return tuple(
        ListenerFacts(
            protocol=sock.protocol,
            address=str(sock.ip),
            port=sock.port,
            process=owners.get(sock.inode, ""),
            waiting=sock.waiting,
        )
        for sock in list(listening)[:MAX_LISTENERS]
    )
