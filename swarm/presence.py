"""The state machine of a node's presence, and what each state means. This module does no I/O.

Two observers drive the machine, each with its own evidence and deadlines:

- The leader hears heartbeats (``manager/dispatcher/sessions.py``). It stores the result in the
  node's status, from which :func:`presence_of` reads it for the scheduler and for reports.
- Every agent hears gossip and liveness probes (``agent/networks/absent_peers.py``).

Other code does not interpret a node's absence itself, but reads :data:`MEANINGS`.
``docs/internals/gossip.md`` has the deadlines.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, TypeAlias

from swarm.contract import RESTART_NOTICE
from swarm.model import Node, NodePresence, NodeState

MASS_LOSS: Final = "heartbeat failure on many nodes at once; its tasks are not replaced yet"
"""Status message of a node that is cut off. :func:`presence_of` recognizes the text."""

Presence: TypeAlias = NodePresence


class Signal(Enum):
    """An input of the state machine."""

    CONTACT = auto()
    """The daemon has made contact, and works."""
    PROBLEM = auto()
    """The daemon has made contact, and reports a problem."""
    STOP = auto()
    """The daemon has announced its stop to the leader, or an agent has lost it in gossip."""
    LATE = auto()
    """The node has not found the new leader within one heartbeat period."""
    DOUBT = auto()
    """The state's deadline has passed, but the observer itself may be cut off."""
    TIMEOUT = auto()
    """The state's deadline has passed."""
    REMOVAL = auto()
    """The node was removed from the cluster."""


_FROM_ANY_STATE: Final = {
    Signal.CONTACT: Presence.CONNECTED,
    Signal.PROBLEM: Presence.IMPAIRED,
    Signal.STOP: Presence.STOPPED,
    Signal.REMOVAL: Presence.GONE,
}
_SILENCE: Final = {Signal.DOUBT: Presence.CUT_OFF, Signal.TIMEOUT: Presence.DOWN}
_TRANSITIONS: Final[Mapping[Presence, Mapping[Signal, Presence]]] = {
    Presence.CONNECTED: _SILENCE | {Signal.LATE: Presence.AWAITED},
    Presence.IMPAIRED: _SILENCE | {Signal.LATE: Presence.AWAITED},
    Presence.AWAITED: _SILENCE,
    Presence.STOPPED: _SILENCE,
    Presence.CUT_OFF: {Signal.DOUBT: Presence.DOWN, Signal.TIMEOUT: Presence.DOWN},
    Presence.DOWN: {Signal.DOUBT: Presence.GONE, Signal.TIMEOUT: Presence.GONE},
    Presence.GONE: {},
}


def advance(presence: Presence, signal: Signal) -> Presence:
    """Return the state that follows a signal. Raises KeyError if it cannot occur in this state."""
    return _FROM_ANY_STATE.get(signal) or _TRANSITIONS[presence][signal]


@dataclass(frozen=True, slots=True)
class Meaning:
    """What a state means for a node's tasks, routes, names, updates and reports.

    Attributes:
        shown_as: the state in ``node ls``.
        has_session: its daemon is in contact, so removing the node must be forced.
        takes_orders: the node gets new tasks, and starts and stops them. Otherwise, an update that
            needs it waits and names it, for as long as ``runs_tasks`` holds.
        runs_tasks: its tasks count as running, in reports and for the replacements that wait for
            them to end. Otherwise, the node still keeps those that nothing replaces.
        loses_tasks: its tasks are replaced if another node can run them.
        has_names: peers resolve its tasks' names, and balance connections to them.
        has_mesh_route: peers return the replies of published ports through it.
        has_routes: peers route its tasks' addresses, so established connections can resume.
    """

    shown_as: NodeState
    has_session: bool
    takes_orders: bool
    runs_tasks: bool
    loses_tasks: bool
    has_names: bool
    has_mesh_route: bool
    has_routes: bool


_Y, _N = True, False
# fmt: off
MEANINGS: Final[Mapping[Presence, Meaning]] = {
    #                                                   has     takes  runs  loses       mesh
    #                           shown as               session orders tasks tasks names route routes
    Presence.CONNECTED: Meaning(NodeState.READY,        _Y,     _Y,    _Y,   _N,   _Y,   _Y,   _Y),
    Presence.IMPAIRED:  Meaning(NodeState.DISCONNECTED, _Y,     _N,    _Y,   _N,   _Y,   _Y,   _Y),
    Presence.AWAITED:   Meaning(NodeState.UNKNOWN,      _N,     _N,    _Y,   _N,   _Y,   _Y,   _Y),
    Presence.STOPPED:   Meaning(NodeState.DISCONNECTED, _N,     _N,    _Y,   _N,   _Y,   _Y,   _Y),
    Presence.CUT_OFF:   Meaning(NodeState.DOWN,         _N,     _N,    _N,   _N,   _N,   _Y,   _Y),
    Presence.DOWN:      Meaning(NodeState.DOWN,         _N,     _N,    _N,   _Y,   _N,   _N,   _Y),
    Presence.GONE:      Meaning(NodeState.DOWN,         _N,     _N,    _N,   _Y,   _N,   _N,   _N),
}
# fmt: on


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveTasks:
    """The leader's list of the tasks that are still of use on nodes that may not be gossiping.

    It only steers traffic. A task that it omits has ended or is stopping, and never returns to it.

    Attributes:
        addresses: the advertise addresses of the nodes that the list covers.
    """

    addresses: frozenset[str] = frozenset()
    task_ids: frozenset[str] = frozenset()


def presence_of(node: Node | None) -> Presence:
    """Return the presence that the leader has stored for a node. None stands for a removed node."""
    if node is None:
        return Presence.GONE
    status = node.status
    if MEANINGS[status.presence].shown_as is status.state:
        return status.presence
    # Docker stores only the state and a message. Stored data: before 0.7, so did we.
    if status.state is NodeState.READY:
        return Presence.CONNECTED
    if status.state is NodeState.DISCONNECTED:
        return Presence.STOPPED if status.message == RESTART_NOTICE else Presence.IMPAIRED
    if status.state is NodeState.DOWN:
        return Presence.CUT_OFF if status.message == MASS_LOSS else Presence.DOWN
    return Presence.AWAITED


def meaning_of(node: Node | None) -> Meaning:
    """Return what the stored presence of a node means. None stands for a removed node."""
    return MEANINGS[presence_of(node)]


def is_down_with_keeper(node: Node | None) -> bool:
    """Return whether a node is down, but its keeper answers, and so can confirm a task's end."""
    # This fact is stored as an empty lease.
    return node is not None and not meaning_of(node).runs_tasks and node.status.lease is not None


def is_disconnected(node: Node | None) -> bool:
    """Return whether a node has said that it takes no orders, so that no new task waits for it."""
    return meaning_of(node).shown_as is NodeState.DISCONNECTED


def signal_of(problem: str, lease: int = 0) -> Signal:
    """Return the signal of a daemon that opens a session, given its problem and wanted lease."""
    if lease:
        return Signal.STOP
    return Signal.PROBLEM if problem else Signal.CONTACT
