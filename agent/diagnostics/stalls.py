"""Finds this node's stalled parts, without depending on any of them."""

from __future__ import annotations

from agent.member.member import Member
from swarm.reports.stalls import Part, Stall


async def find_stalls(member: Member) -> tuple[Stall, ...]:
    """Return the stalls of the data plane, and of the manager process if there is one."""
    stalls: list[Stall] = []
    if member.running is not None and member.running.stalled_seconds:
        stalls.append(Stall(part=Part.DATAPLANE, seconds=member.running.stalled_seconds))
    if member.status.manager is not None and not member.status.manager.is_starting:
        stalls += await member.manager_client.stalls()
    return tuple(stalls)
