"""Sets a node's addresses, and updates them when the user or the host changes them."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Sequence
from typing import Final

import structlog

from agent.linux.addresses import AddressMonitor
from agent.member import follow
from agent.member.address import Addresses, host_addresses, resolve, source_address
from agent.member.join import manager_addresses
from agent.member.member import Member
from agent.member.settings import AddressOptions
from agent.member.state import MemberInfo
from agent.member.status import LOCKED, Lifecycle
from agent.watched import wait_for
from swarm.contract import NOT_IN_SWARM
from swarm.errors import (
    DeadlineError,
    HostError,
    InvalidArgumentError,
    PreconditionError,
    SwarmError,
)
from swarm.linux.ipv6 import require_ipv6
from swarm.model import Peer
from swarm.net.sockets import split_target
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress

RECONNECT_TIMEOUT: Final = 30.0
"""How long a command waits for the node to become active after an address change, in seconds."""

log = structlog.get_logger(component="member")


async def set_addresses(member: Member, options: AddressOptions) -> MemberInfo:
    """Change the node's addresses that are set in ``options``, and keep the others.

    This also rebuilds a damaged ``node.json``.
    """
    async with member.changing:
        if member.info is not None:
            if options == AddressOptions():
                raise InvalidArgumentError(
                    "nothing to change: use --advertise-addr, --data-path-addr or --listen-addr"
                )
            info = await with_addresses(member, member.info, options)
        elif member.status.membership.damage:
            managers = member.role.other_managers()
            manager = managers[0] if managers else ""
            info = await member.state_dir.rebuild(await choose_addresses(options, manager))
        else:
            raise PreconditionError(NOT_IN_SWARM)
        member.check_addresses.set()
        await move(member, info)
    await member.waits.until_active(RECONNECT_TIMEOUT)
    return info


async def reconnect(member: Member, remotes: Sequence[str]) -> None:
    """Reconnect to the cluster, trying ``remotes`` in addition to the known managers.

    Raise DeadlineError if no manager responds in time, and PreconditionError if this manager
    is locked.
    """
    peers = [Peer(addr=addr) for addr in manager_addresses(remotes)]
    async with member.changing:
        member.status.require_member(NOT_IN_SWARM)
        await member.pause_running()
        member.state_dir.learn_contact(0.0)  # A restored manager then accepts this node.
        known = [peer for peer in member.state_dir.managers if peer.node_id]
        await member.state_dir.save_managers((*peers, *known))
        if member.manager is not None:
            await member.manager.reconfigure()
    await member.waits.until_active(RECONNECT_TIMEOUT)
    if member.status.lifecycle is Lifecycle.LOCKED:
        raise PreconditionError(f"the addresses are saved, but {LOCKED}")
    if member.status.lifecycle is not Lifecycle.ACTIVE:
        raise DeadlineError(
            f"this node is not connected yet, and keeps trying: {member.status.error}"
        )


async def with_addresses(member: Member, info: MemberInfo, options: AddressOptions) -> MemberInfo:
    """Return a copy of ``info`` in which the addresses set in ``options`` are replaced."""
    host = await asyncio.to_thread(follow.look, member.role.other_managers())
    addresses = await asyncio.to_thread(follow.change, info.configured, options, host)
    return dataclasses.replace(info, addresses=addresses, suspended=None)


async def follow_host(member: Member) -> None:
    """Keep this node's addresses in sync with its host, until cancelled.

    After each check, this also starts the node's cluster components if they are not running.
    """

    def is_ours(ip: IPAddress) -> bool:
        return member.info is not None and str(ip) in follow.local(member.info.addresses).values()

    monitor = AddressMonitor(member.check_addresses.set, follow.SETTLE_SECONDS, is_ours)
    with contextlib.closing(monitor):
        while True:
            member.check_addresses.clear()
            is_settled = True
            async with member.changing:
                try:
                    if member.info is not None:
                        is_settled = await _follow_once(member, member.info)
                except HostError as error:
                    is_settled = False
                    log.warning("addresses.unchecked", reason=str(error))
                member.resume_running()
            await wait_for(member.check_addresses, None if is_settled else follow.POLL_SECONDS)


async def _follow_once(member: Member, info: MemberInfo) -> bool:
    """Adopt the host's current addresses. Return True if no further polling is needed."""
    host = await asyncio.to_thread(follow.look, member.role.other_managers())
    addresses = await asyncio.to_thread(follow.follow, info.configured, host)
    problem = follow.missing(addresses, host)
    wanted = dataclasses.replace(info, addresses=addresses, suspended=None)
    fallback = follow.on_loopback(addresses, host)
    if follow.local(fallback) != follow.local(addresses) and info.manager and host.alone:
        on_loopback = dataclasses.replace(info, addresses=fallback, suspended=addresses)
        works_alone = address_warning(member) is not None
        is_only_node = works_alone or await _is_only_node(member)
        if is_only_node is None and fallback.listen != info.addresses.listen:
            # The manager cannot answer until it has an address to listen on.
            await move(member, on_loopback)
            member.status.set_address_problem(problem)
            info = on_loopback
            is_only_node = await _is_only_node(member)
        if is_only_node:
            problem = ""
        if is_only_node or info.suspended:
            wanted = on_loopback
    if wanted != info:
        await move(member, wanted)
    member.status.set_address_problem(problem)
    member.status.changes.notify()
    return wanted == info and follow.is_settled(addresses, host)


async def _is_only_node(member: Member) -> bool | None:
    """Return whether the swarm has no other node, or None if this manager does not answer."""
    await member.waits.for_manager()
    try:
        return await member.manager_client.count_nodes() == 1
    except SwarmError:
        return None


def address_warning(member: Member) -> Problem | None:
    """Return a warning if this is the swarm's only node, and works without a lost address."""
    info = member.info
    if info is None or info.suspended is None or member.status.membership.address_problem:
        return None
    return follow.loopback_warning(info.suspended, info.addresses)


async def move(member: Member, info: MemberInfo) -> None:
    """Switch the node to the addresses in ``info``.

    The cluster components restart as they would with the daemon. Containers keep running.
    """
    old = member.info
    if old is not None and follow.in_use(old.addresses) == follow.in_use(info.addresses):
        await member.state_dir.save(info)
        member.status.set_info(info)
        return
    log.info(
        "member.moving", advertise=info.addresses.advertise, data_path=info.addresses.data_path
    )
    try:
        if member.running is not None:
            await member.running.gossiping.leave()
    finally:
        await member.pause_running()
    member.run_dir.forget_gossip_name()
    member.state_dir.learn_nat_problem("")
    await member.state_dir.save(info)
    member.status.set_moved(info)
    is_same_manager = old is not None and _of_manager(old) == _of_manager(info)
    if member.manager is not None and not is_same_manager:
        await member.manager.reconfigure()


def _of_manager(info: MemberInfo) -> tuple[str, str]:
    """Return the addresses that the manager process is configured with."""
    return info.addresses.listen, info.addresses.manager


async def choose_addresses(options: AddressOptions, manager: str = "") -> Addresses:
    """Choose this node's addresses; ``manager`` is the one to join, if any."""
    source = None
    if manager:
        host, port = split_target(manager)
        if ":" in host:
            require_ipv6(f"the manager's address {host}")
        source = await asyncio.to_thread(source_address, host, port)
    return resolve(
        listen=options.listen_addr,
        advertise=options.advertise_addr,
        data_path=options.data_path_addr,
        host=await asyncio.to_thread(host_addresses),
        route=source,
        route_to=follow.route_to,
    )
