"""Reads a task's sockets, addresses, routes and name servers, for a survey. All calls block."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection
from dataclasses import dataclass, replace
from ipaddress import ip_address
from typing import Final

from agent.diagnostics import listeners
from agent.diagnostics.processes import (
    Processes,
    cpu_milliseconds,
    name_servers_of,
    oldest,
    stopped_servers,
)
from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux.rtnetlink import RouteSocket
from agent.linux.sockets import Listener
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns
from swarm.reports.facts import QueueFacts, TaskEndpointFacts, TaskFacts, WayOut
from swarm.reports.packets import NOWHERE
from swarm.util.ip import IPAddress

MAX_TASK_ADDRESSES: Final = 50
"""A task with more addresses is described without them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Interior:
    """What is known about a task, and how to learn more.

    Attributes:
        netns: the path of its network namespace. Empty if it is not known, or the host's.
        bridged: the IDs of its endpoints on bridged networks.
        pid: one of its processes, or 0 if none is known.
    """

    facts: TaskFacts
    netns: str
    bridged: frozenset[str]
    pid: int = 0


def look_inside(interior: Interior, processes: Processes, other_node: IPAddress | None) -> Interior:
    """Add what a task's namespace shows. ``other_node`` is a destination outside this host."""
    task = interior.facts
    if not interior.netns and not task.is_on_host:
        return replace(interior, facts=replace(task, error="its network namespace was not found"))
    try:
        entered = contextlib.nullcontext() if task.is_on_host else in_netns(interior.netns)
        with entered, RouteSocket() as netlink:
            listening = listeners.own_listeners()
            task = _with_servers(task, listening)
            present = {str(address.ip) for _, address in netlink.addresses()}
            if task.way_out == WayOut.OPEN:
                task = _with_way_out(task, netlink, other_node)
    except (SwarmError, OSError) as error:
        return replace(interior, facts=replace(task, error=str(error)))
    pids = [] if task.is_on_host else processes.inside(interior.netns)
    task = replace(
        task,
        endpoints=tuple(_with_present(it, present, interior.bridged) for it in task.endpoints),
        addresses=tuple(sorted(present)) if len(present) <= MAX_TASK_ADDRESSES else (),
        queues=tuple(_with_cpu_time(queue, listening, pids) for queue in task.queues),
        stopped_servers=stopped_servers(pids, {sock.inode for sock in listening}),
    )
    return replace(interior, facts=task, pid=oldest(pids))


def _with_servers(task: TaskFacts, listening: Collection[Listener]) -> TaskFacts:
    """Add the sockets of the current namespace, beginning with those of published ports."""
    targets = {(port.protocol, port.target) for port in task.ports}
    own = [sock for sock in listening if (sock.protocol, sock.port) in targets]
    if not task.is_on_host:
        own += (sock for sock in listening if (sock.protocol, sock.port) not in targets)
    return replace(task, listeners=listeners.describe(own, {}), queues=listeners.queues(own))


def _with_cpu_time(
    queue: QueueFacts, listening: Collection[Listener], pids: Collection[int]
) -> QueueFacts:
    if queue.protocol != "tcp":
        return queue
    inodes = {sock.inode for sock in listening if (sock.protocol, sock.port) == ("tcp", queue.port)}
    return replace(queue, cpu_milliseconds=cpu_milliseconds(pids, inodes))


def with_name_servers(interior: Interior) -> Interior:
    """Add the name servers in a task's resolv.conf. This call can wait for a disk."""
    task = interior.facts
    servers = name_servers_of(interior.pid) if interior.pid and task.endpoints else None
    if servers is None or NAME_SERVER in servers:
        return interior
    shown = tuple(server[:50] for server in servers)
    return replace(interior, facts=replace(task, has_own_resolver=True, name_servers=shown))


def _with_way_out(task: TaskFacts, netlink: RouteSocket, other_node: IPAddress | None) -> TaskFacts:
    """Choose a destination that the task reaches through its host, or record why there is none."""
    overlay_interfaces = {it.endpoint.interface for it in task.endpoints}

    @functools.cache
    def leads_to_host(index: int) -> bool:
        links = netlink.links([index])
        return any(link.kind == "veth" and link.name not in overlay_interfaces for link in links)

    default = netlink.route_to(ip_address(NOWHERE))
    if default is None:
        return replace(task, way_out=WayOut.NO_ROUTE)
    if not leads_to_host(default.ifindex):
        return replace(task, way_out=WayOut.OWN_ROUTE)
    task = replace(task, leaves_through_host=True)
    route = None if other_node is None else netlink.route_to(other_node)
    if route is not None and leads_to_host(route.ifindex):
        return replace(task, outside_address=str(other_node))
    return replace(task, outside_address=NOWHERE)


def _with_present(
    facts: TaskEndpointFacts, present: Collection[str], bridged: Collection[str]
) -> TaskEndpointFacts:
    """Leave out the addresses that a container has removed, where it is free to do so.

    It may turn IPv6 off, and it owns its interface on a bridged network.
    """
    endpoint = facts.endpoint
    is_kept = endpoint.endpoint_id not in bridged
    addresses = [it for it in endpoint.addresses if it in present or (is_kept and ":" not in it)]
    return replace(
        facts,
        endpoint=replace(endpoint, addresses=tuple(addresses)),
        lacks_ipv6=is_kept and len(addresses) < len(endpoint.addresses),
    )
