"""Takes this node out of its cluster, and removes what the cluster has put on the host."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import structlog

from agent.engines.cni.files import RuntimeFiles
from agent.member.cleanup import remove_dataplane
from agent.member.member import Member
from agent.member.state import MemberInfo
from agent.member.status import Lifecycle
from swarm.contract import NOT_IN_SWARM
from swarm.errors import PreconditionError, SwarmError, UnavailableError
from swarm.util.disk import on_disk

LEAVE_TIMEOUT: Final = 20.0
"""Timeout for removing this manager from the Raft group, in seconds."""
FORCED_LEAVE_TIMEOUT: Final = 5.0
"""Timeout for leaving the Raft group with ``--force``, in seconds."""
CUT_OFF_LEAVE_TIMEOUT: Final = 1.0
"""Timeout for leaving the Raft group with ``--force`` when there is no session, in seconds."""

EXIT_TIMEOUT: Final = 10.0
"""How long to wait for the process of a removed manager to exit, in seconds."""

# The text that dockerd uses.
LEAVING_LOCKED: Final = (
    "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
)

log = structlog.get_logger(component="member")


async def leave(member: Member, *, force: bool = False) -> None:
    """Leave the cluster and delete its local state.

    Standalone containers keep running, but lose the cluster's networks.

    Unless it is forced, a manager leaves only if the other managers keep their quorum. Once the
    tasks are being stopped, the node leaves even if the caller is cancelled.
    """
    async with contextlib.AsyncExitStack() as lock:
        await lock.enter_async_context(member.changing)
        if member.status.membership.damage and force:
            await reset(member)
            return
        if member.status.migration and member.info is None and force:
            await member.set_migration("")
            return
        info = member.status.require_member(NOT_IN_SWARM)
        if info.manager and not force:
            await member.waits.for_manager()
            if member.status.lifecycle is Lifecycle.LOCKED:
                raise PreconditionError(LEAVING_LOCKED)
            await member.manager_client.check_leave(
                info.node_id, majority=await member.role.log_kind() == "raft"
            )
        departure = member.group.create_task(_depart(member, info, lock.pop_all(), force=force))
    if error := await asyncio.shield(departure):
        raise error


async def _depart(
    member: Member, info: MemberInfo, lock: contextlib.AsyncExitStack, *, force: bool
) -> Exception | None:
    """Leave and release ``lock``. An error is returned, so that it does not end the daemon."""
    async with lock:
        try:
            await _stop_and_leave(member, info, force=force)
        except (SwarmError, OSError) as error:
            log.warning("member.leave.failed", reason=str(error))
            return error
    return None


async def _stop_and_leave(member: Member, info: MemberInfo, *, force: bool) -> None:
    if (running := member.running) is not None:
        try:
            await running.stop_tasks()
            await running.leave()
        except SwarmError as error:
            log.warning("member.leave.incomplete", reason=str(error))
    if info.manager:
        # If not even the local manager grants a session, there is probably no leader that
        # could remove this node.
        is_cut_off = member.running is not None and member.running.session_error
        forced = CUT_OFF_LEAVE_TIMEOUT if is_cut_off else FORCED_LEAVE_TIMEOUT
        try:
            await _leave_managers(member, forced if force else LEAVE_TIMEOUT, force=force)
        except SwarmError as error:
            if not force:
                await member.stop_running()
                member.start_running()  # stay in the cluster, with new networks
                raise
            log.warning("member.leave.forced", reason=str(error))
    await reset(member)
    log.info("member.left", node=info.node_id)


async def _leave_managers(member: Member, seconds: float, *, force: bool) -> None:
    try:
        await member.manager_client.leave(seconds)
    except UnavailableError:
        # A manager ends as soon as it learns of its removal, which may be before it has
        # answered.
        manager = member.manager
        removed = manager.removed if manager and not force else None
        if removed is None or not await removed.until(lambda: removed.value, EXIT_TIMEOUT):
            raise


async def withdraw(member: Member) -> None:
    """Remove the cluster's containers and kernel objects before the daemon's final stop.

    The node stays a member: the next start continues like the one after a reboot.
    """
    async with member.changing:
        if member.running is not None:
            await member.running.leave()
        else:
            await _remove_stopped_dataplane(member)
        await on_disk(RuntimeFiles(member.settings.run_dir).remove)


async def reset(member: Member) -> None:
    """Stop all cluster components, and delete their files and kernel objects.

    The cleanup completes even if the caller is cancelled.
    """
    removal = asyncio.ensure_future(_remove_everything(member))
    try:
        await asyncio.shield(removal)
    finally:
        await removal


async def _remove_stopped_dataplane(member: Member) -> None:
    if member.run_dir.has_routers:
        try:
            # Any address will do if this node's is unknown.
            vtep = member.info.addresses.local_data_path if member.info else "127.0.0.1"
            await remove_dataplane(member.settings.run_dir, vtep)
        except SwarmError as error:
            log.warning("dataplane.destroy.failed", reason=str(error))


async def _remove_everything(member: Member) -> None:
    await member.stop()
    await _remove_stopped_dataplane(member)
    await member.release_host()
    member.status.set_left()
    await on_disk(RuntimeFiles(member.settings.run_dir).remove)
    await member.state_dir.wipe()
    await asyncio.to_thread(member.run_dir.wipe)
