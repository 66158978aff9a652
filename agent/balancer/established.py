"""Decides what happens to established connections whose backend is in trouble. Does no I/O.

A connection either continues or is reset at its client. It is never just forgotten, because a
client that only listens would not notice.

=========================================  ====================================================
backend                                    its TCP connections
=========================================  ====================================================
does not respond                           continue
lost, while its service has another one    are reset if the client's packets go unanswered
absent: removed while its node is cut off  the same, for :data:`MAX_ABSENCE` seconds
returns after it was lost or absent        are challenged, and continue if the server knows them
removed, without a route, or absent for    are reset
too long
=========================================  ====================================================

A *challenge* makes the client send a packet; see :mod:`agent.balancer.challenges`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from agent.balancer.backends import LINGER, BackendTable, Target, address_of
from swarm.util.ip import IPAddress

MAX_ABSENCE: Final = LINGER - 10
"""Seconds for which an absent backend keeps its connections.

It is shorter than ``LINGER``, because their service must still exist to answer with a reset.
"""


class Routes(Protocol):
    """This node's knowledge of the way to its backends."""

    def is_routed(self, ip: IPAddress) -> bool:
        """Return whether an address still has a route, so that its backend could return."""

    def is_cut_off(self, ip: IPAddress) -> bool:
        """Return whether an address is routed to a node that is unreachable, perhaps briefly."""


class Absence(NamedTuple):
    """The wait for an absent backend. With ``needs_route``, it also ends with the route."""

    deadline: float
    needs_route: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """What to do with the established connections to each target.

    Attributes:
        absent: the removed targets that keep their connections.
        watched: record when clients begin to wait for these targets.
        lost: reset the clients that have waited for these targets.
        doubted: the targets that may have forgotten their connections when they return.
        returned: challenge the clients of these targets.
        ended: reset all clients of these targets.
    """

    absent: Mapping[Target, Absence] = field(default_factory=dict)
    watched: Collection[Target] = ()
    lost: Collection[Target] = ()
    doubted: Collection[Target] = ()
    returned: Collection[Target] = ()
    ended: Collection[Target] = ()


def judge(
    before: Verdict, backends: BackendTable, routes: Routes | None, now: float, patience: float
) -> Verdict:
    """Return the verdict that follows ``before``. Without ``routes``, no target is waited for."""
    removed = set(backends.removed)
    waits = {target: wait for target, wait in before.absent.items() if not backends.uses(target)}
    for target in removed:
        if routes is not None and routes.is_cut_off(address_of(target)):
            waits.setdefault(target, Absence(now + patience))
    absent = {}
    for target, wait in waits.items():
        is_routed = routes is not None and routes.is_routed(address_of(target))
        if now < wait.deadline and (is_routed or not wait.needs_route):
            absent[target] = wait
    ended = (removed | waits.keys()) - absent.keys()

    unresponsive = backends.unresponsive()
    doubted = {backend.target for backend in unresponsive if backend.lost}
    lost = set(absent)
    for frontend in {backend.frontend for backend in unresponsive if backend.lost}:
        lost.update(backend.target for backend in backends.avoided(frontend) if backend.lost)
    doubted.update(absent)
    return Verdict(
        absent=absent,
        watched={backend.target for backend in unresponsive} | absent.keys(),
        lost=lost,
        doubted=doubted,
        returned=set(before.doubted) - doubted - ended,
        ended=ended,
    )
