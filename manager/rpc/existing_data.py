"""Gives a new sticky replica the node that has its volumes already as its home.

Such volumes may come from a restore, from another service, or from a time without homes. ``swarm
deploy`` places its own services, because it has to keep several of them together.
"""

from __future__ import annotations

from collections.abc import Mapping

from manager.cluster.homes import homes_of, set_homes
from manager.cluster.tasks import is_active
from manager.rpc.diagnostics import Diagnostics
from manager.rpc.node_volumes import MAX_SLOTS, ask_for_volumes, name_in_slot
from manager.rpc.requests import StoreClient
from manager.store import Transaction, View, name_of
from swarm.model import Service, ServiceSpec
from swarm.scheduler.constraints import satisfies
from swarm.settings.local_data import (
    has_replica_volumes,
    holds_data,
    is_shared_storage,
    is_sticky,
    local_volumes,
)


class ExistingData:
    """Asks the nodes for the volumes of slots that have no home yet."""

    def __init__(self, client: StoreClient, diagnostics: Diagnostics) -> None:
        self._client = client
        self._diagnostics = diagnostics

    async def locate(self, spec: ServiceSpec, current: Service | None) -> dict[int, str]:
        """Return the IDs of the nodes that have files in such volumes, by slot."""
        view = self._client.store.view
        names = {}
        for slot in _slots_without_data(view, spec, current):
            names[slot] = {name_in_slot(spec, source, slot) for source in local_volumes(spec.task)}
        wanted = set().union(*names.values()) - {""}
        nodes = {
            node.id: name_of(node) for node in view.nodes if satisfies(spec.task.placement, node)
        }
        if not wanted or len(nodes) < 2:
            return {}
        homes = {slot: home.node_id for slot, home in homes_of(view, spec).items()}
        filled = {}
        for node_id, volumes in (await ask_for_volumes(self._diagnostics, nodes, wanted)).items():
            local = (it for it in volumes if not is_shared_storage(it.driver, it.options))
            filled[node_id] = {volume.name for volume in local if not volume.is_empty}
        sources = local_volumes(spec.task)
        is_per_slot = any(".Task.Slot" in source for source in sources)
        found = {}
        for slot, own in names.items():
            # Replicas that mount the same volume have a copy each, on their own nodes.
            taken = set() if is_per_slot else set(homes.values())
            counts = {key: len(filled[key] & own) for key in filled.keys() - taken}
            holders = [key for key in sorted(counts, key=nodes.__getitem__) if counts[key]]
            if holders and len(holders) < len(nodes):
                homes[slot] = found[slot] = max(holders, key=counts.__getitem__)
        return found


def settle(tx: Transaction, service_id: str, node_ids: Mapping[int, str]) -> None:
    """Store the homes that :meth:`ExistingData.locate` has found, unless the slots have others."""
    if not node_ids:
        return
    service = tx.services.require(service_id)
    free = node_ids.keys() & _slots_without_data(tx, service.spec, service)
    if free:
        set_homes(tx, service, {slot: node_ids[slot] for slot in free})


def _slots_without_data(view: View, spec: ServiceSpec, current: Service | None) -> list[int]:
    """Return the slots of a sticky service that have no home, and have not been released."""
    if not spec.replicated or has_replica_volumes(spec.annotations.labels) or not is_sticky(spec):
        return []
    settled = set(homes_of(view, spec))
    for task in view.tasks.by_service(current.id) if current else ():
        if is_active(task) and task.node_id and holds_data(spec, task):
            settled.add(task.slot)
    slots = range(1, min(spec.replicated.replicas, MAX_SLOTS) + 1)
    return [slot for slot in slots if slot not in settled]
