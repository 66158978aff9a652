"""Judges the moves of sticky and pinned replicas that an operator asks for.

A replica must be able to run on its new node, and must not write to another replica's storage
there. Replicas that share storage where they are now may go on doing so. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Final, NamedTuple

from manager.cluster.homes import homes_of
from manager.cluster.tasks import is_active, is_live
from manager.cluster.writers import future_task, slots_of
from manager.scheduler.capacity import Capacity
from manager.scheduler.nodes import NodeChooser
from manager.scheduler.slots import Slot, SlotKey
from manager.scheduler.storage_users import NodeStorage, Replica, tied_slots
from manager.store import View, name_of
from swarm.model import Node, Service, SlotHome
from swarm.reports.homes import status_of
from swarm.settings.pins import with_moved_pin

MAX_OBJECTIONS: Final = 5
"""Number of objections that a verdict spells out. It only counts the others."""


class Verdict(NamedTuple):
    """Why replicas should not move, and the ID of each one's new node, or "" for any node."""

    objections: list[str]
    node_ids: list[str]


class _Mover(NamedTuple):
    """A slot that is to move, and the ID of the node that it leaves, if any."""

    service: Service
    slot: int
    origin: str

    @property
    def replica(self) -> Replica:
        return Replica(self.service.spec.annotations.name, self.slot)


def judge_release(
    view: View,
    slots: Sequence[tuple[Service, int]],
    node_id: str,
    now: int,
    together: Collection[Replica] = (),
) -> Verdict:
    """Judge the release of sticky slots to a node, or to any node if ``node_id`` is empty.

    The scheduler ignores storage. So if it could choose a node where a slot would share that, the
    verdict names the best of the other nodes. Sharing with the replicas in ``together`` is allowed.
    """
    movers = [_Mover(service, slot, _home_of(view, service, slot)) for service, slot in slots]
    relocation = _Relocation(view, movers, now, together)
    homes: dict[Replica, str] = {}
    for mover in movers:
        if mover.replica not in homes:
            homes[mover.replica] = relocation.move(mover, node_id)
    return Verdict(_shortened(relocation.objections), [homes[mover.replica] for mover in movers])


def judge_successor(view: View, lost_id: str, successor_id: str, now: int) -> Verdict:
    """Judge the move of everything that has its home or its pin on a lost node."""
    successor = view.nodes.require(successor_id)
    movers = []
    for service, slot in tied_slots(view, lost_id):
        moved = replace(service, spec=with_moved_pin(service.spec, lost_id, successor_id))
        movers.append(_Mover(moved, slot, lost_id))
    relocation = _Relocation(view, movers, now)
    for mover in movers:
        relocation.move(mover, successor_id)
    objections = [*relocation.objections, *_removed_services(view, lost_id, successor)]
    return Verdict(_shortened(objections), [])


class _Relocation:
    """Moves replicas one by one, so that each finds the storage and room of the earlier taken."""

    def __init__(
        self, view: View, movers: Collection[_Mover], now: int, together: Collection[Replica] = ()
    ) -> None:
        self.objections: list[str] = []
        self._view = view
        self._now = now
        self._together = together
        self._movers = movers
        self._before = cache(partial(NodeStorage, view))
        self._after = cache(partial(NodeStorage, view))
        self._capacities: dict[str, Capacity] = {}
        self._choosers: dict[str, NodeChooser] = {}

    def move(self, mover: _Mover, node_id: str) -> str:
        """Note the objections to one move. Return the ID of the new node, or "" for any node."""
        node_id = node_id or self._choose(mover)
        if not node_id or node_id == mover.origin:
            return node_id
        node = self._view.nodes.require(node_id)
        where = name_of(node) or node.id
        if clashes := self._clashes(mover, node_id):
            self.objections.append(_second_writer(mover, clashes, where))
        if reason := self._why_unsuitable(mover, node):
            self.objections.append(f"{mover.replica} cannot run on {where}, which {reason}")
        self._after(node_id).add(future_task(mover.service, mover.slot, node_id))
        return node_id

    def _clashes(self, mover: _Mover, node_id: str) -> dict[Replica, set[str]]:
        """Return the replicas with which a move to a node would begin to share storage."""
        task = future_task(mover.service, mover.slot, node_id)
        clashes = self._after(node_id).sharing_with(task)
        allowed = set(self._together)
        if clashes and mover.origin:
            former = replace(task, node_id=mover.origin)
            allowed.update(self._before(mover.origin).sharing_with(former))
        return {replica: names for replica, names in clashes.items() if replica not in allowed}

    def _choose(self, mover: _Mover) -> str:
        """Return the best node without a clash, or "" if the scheduler may choose any."""
        nodes = self._view.nodes
        # The old nodes of the others reveal a clash with them, even if they were removed.
        others = {other.origin for other in self._movers} - {""}
        clashes = {}
        for node_id in sorted(others.union(node.id for node in nodes)):
            if found := self._clashes(mover, node_id):
                clashes[node_id] = found
        if not clashes:
            return ""
        for node in nodes:
            self._reserve_for_residents(node)
        chooser = self._chooser(mover.service)
        refused = {node.id: chooser.explain(node) for node in nodes}
        refused |= dict.fromkeys(clashes, "it has another replica's storage")
        # A chooser of its own, because choosing reserves room, and so does the move.
        ranker = NodeChooser(self._view, mover.service, self._now, refused)
        if choice := ranker.choose():
            return choice[0]
        node_id = min(clashes)
        where = (name_of(nodes.require(node_id)) if node_id in nodes else "") or node_id
        clash = _second_writer(mover, clashes[node_id], where)
        self.objections.append(f"{clash}, and no other node is suitable")
        return ""

    def _why_unsuitable(self, mover: _Mover, node: Node) -> str:
        """Reserve room for a replica on a node. If that fails, return a phrase about the node."""
        if self._runs_on(mover.service, mover.slot, node.id):
            return ""
        if problem := status_of(SlotHome(node_id=node.id), [node]).problem:
            return problem
        if self._needs_room(mover.service, mover.slot):
            self._reserve_for_residents(node)
            chooser = self._chooser(mover.service)
        else:  # What else the node will run when this slot starts is unknown.
            empty = {node.id: Capacity(node, ())}
            chooser = NodeChooser(self._view, mover.service, self._now, {}, empty)
            for task in self._view.tasks.by_node(node.id):
                if task.service_id == mover.service.id and is_active(task) and is_live(task):
                    chooser.discount(task, stops=True)
        return "" if chooser.choose_only(node) else f"is not suitable{chooser.explain(node)}"

    def _needs_room(self, service: Service, slot: int) -> bool:
        """Return whether a slot runs all the time, or will once its service is scaled up from 0."""
        if service.job_status is not None:
            return False
        wanted = slots_of(service)
        has_task = any(map(is_active, self._view.tasks.by_slot(service.id, slot)))
        return has_task or not wanted or slot in wanted

    def _reserve_for_residents(self, node: Node) -> None:
        """Work out a node's room once its stopping tasks have ended and its waiting ones run."""
        if node.id in self._capacities:
            return
        self._capacities[node.id] = Capacity(
            node, filter(is_active, self._view.tasks.reserving(node.id))
        )
        moving = {mover.service.id: mover.service for mover in self._movers}
        for stored, slot in tied_slots(self._view, node.id):
            service = moving.get(stored.id, stored)
            is_switched_off = not slots_of(service) and service.id not in moving
            if is_switched_off or self._runs_on(service, slot, node.id):
                continue
            if self._needs_room(service, slot):
                self._chooser(service).choose_only(node)

    def _chooser(self, service: Service) -> NodeChooser:
        if service.id not in self._choosers:
            chooser = NodeChooser(self._view, service, self._now, {}, self._capacities)
            self._choosers[service.id] = chooser
        return self._choosers[service.id]

    def _runs_on(self, service: Service, slot: int, node_id: str) -> bool:
        tasks = self._view.tasks.by_slot(service.id, slot)
        return any(task.node_id == node_id and is_active(task) and is_live(task) for task in tasks)


def _home_of(view: View, service: Service, number: int) -> str:
    slot = Slot(view, service, SlotKey(number), list(view.tasks.by_slot(service.id, number)))
    slot.stick(service, homes_of(view, service.spec).get(number))
    return slot.home


def _second_writer(mover: _Mover, clashes: dict[Replica, set[str]], where: str) -> str:
    other = min(clashes)
    name = min(clashes[other])
    return f"{mover.replica} and {other} would both write to {name:.200} on {where}"


def _removed_services(view: View, lost_id: str, successor: Node) -> Iterator[str]:
    """Object to joining the homes of a removed service, whose volumes are no longer known."""
    homes = view.clusters.only().slot_homes
    residents = {home.service: home.slot for home in homes if home.node_id == successor.id}
    for home in homes:
        is_joined = home.node_id == lost_id and home.service in residents
        if is_joined and view.services.find(home.service) is None:
            yield (
                f"{home.service}.{home.slot} and {home.service}.{residents[home.service]} may both"
                f" write to one volume on {name_of(successor) or successor.id} once their removed"
                " service is created again"
            )


def _shortened(objections: list[str]) -> list[str]:
    if len(objections) <= MAX_OBJECTIONS:
        return objections
    return [*objections[:MAX_OBJECTIONS], f"and {len(objections) - MAX_OBJECTIONS} more like these"]
