"""Lists the listening sockets in a container, the processes that own them, and their queues."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from agent.diagnostics.processes import Processes, socket_owners
from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux import sockets
from agent.linux.rtnetlink import RouteSocket
from swarm.linux.netns import in_netns
from swarm.reports.facts import MAX_LISTENERS, ListenerFacts, QueueFacts
from swarm.util.ip import IPAddress

MAX_QUEUES: Final = 8
"""Maximum number of queues that are reported for one task."""

MAX_CONNECTIONS: Final = 512
"""Maximum length of a queue whose connections are reported one by one."""


def listeners(netns: str) -> tuple[ListenerFacts, ...]:
    """Return a container's listening sockets, with the names of their processes.

    This function blocks, so call it in a worker thread.

    Raises:
        SwarmError: the namespace cannot be entered.
    """
    with in_netns(netns):
        listening = own_listeners()
        pids = Processes().inside(netns) if listening else ()
        return describe(listening, dict(socket_owners(pids)))


def own_listeners() -> list[sockets.Listener]:
    """Return the current namespace's listening sockets, except those of the embedded DNS server."""
    listening = sockets.listeners(with_udp_devices=True)
    return [sock for sock in listening if str(sock.ip) != NAME_SERVER]


def describe(
    listening: Iterable[sockets.Listener], owners: Mapping[str, str]
) -> tuple[ListenerFacts, ...]:
    """Convert the current namespace's first sockets to facts, merging those that share an address.

    ``owners`` has the names of processes, by inode. A socket that is bound to an interface is
    listed at each of that interface's addresses.
    """
    waiting: Counter[ListenerFacts] = Counter()
    for sock in listening:
        interface, addresses = _binding(sock)
        for address in addresses:
            facts = ListenerFacts(
                protocol=sock.protocol,
                address=str(address),
                port=sock.port,
                process=owners.get(sock.inode, ""),
                interface=interface,
            )
            waiting[facts] += sock.waiting if sock.protocol == "tcp" else 0
    merged = [replace(facts, waiting=count) for facts, count in waiting.items()]
    return tuple(merged[:MAX_LISTENERS])


def _binding(sock: sockets.Listener) -> tuple[str, list[IPAddress]]:
    """Return the interface of a wildcard socket or "", and the socket's addresses."""
    if not sock.device or not sock.ip.is_unspecified:
        return "", [sock.ip]
    with RouteSocket() as netlink:
        name = next((link.name for link in netlink.links([sock.device])), "")
        on_device = [address.ip for index, address in netlink.addresses() if index == sock.device]
    return name, [ip for ip in on_device if ip.version <= sock.ip.version] or [sock.ip]


def queues(listening: Iterable[sockets.Listener]) -> tuple[QueueFacts, ...]:
    """Describe the first ports of the current namespace at which something waits for a server."""
    lengths: Counter[tuple[str, int]] = Counter()
    for sock in listening:
        if sock.waiting:
            lengths[sock.protocol, sock.port] += sock.waiting
    return tuple(itertools.islice(_describe_queues(lengths), MAX_QUEUES)) if lengths else ()


def _describe_queues(lengths: Mapping[tuple[str, int], int]) -> Iterator[QueueFacts]:
    counters = Counter(sockets.counters())
    waiting = sum(length for (protocol, _), length in lengths.items() if protocol == "tcp")
    for (protocol, port), length in lengths.items():
        queue = QueueFacts(protocol=protocol, port=port, length=length)
        if protocol == "udp":
            yield replace(
                queue,
                taken=counters["UdpInDatagrams"] + counters["Udp6InDatagrams"],
                has_losses=bool(counters["UdpRcvbufErrors"] + counters["Udp6RcvbufErrors"]),
            )
            continue
        is_connected = sockets.unaccepted(port)
        yield replace(
            queue,
            connections=tuple(is_connected) if len(is_connected) <= MAX_CONNECTIONS else (),
            taken=max(counters["TcpPassiveOpens"] - waiting, 0),
            has_losses=sum(is_connected.values()) < length,
        )
