"""What was committed, and which object has which resource. It shares no code with the store.

The first replica that applies an entry determines its result. All others must have the same result,
and equal snapshots at the same position.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from manager.store import Change, StoreAction, StoreObject, TableId
from manager.store.log_format import read_entry
from swarm.errors import SwarmError
from swarm.model import Network, NetworkAttachment, Node, Service, Task, TaskState

Key = tuple[str, ...]
"""An object's key: ("network", name), ("task", id), ("node", id), ("service", name)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Effect:
    """What a request did, and its position in the log."""

    position: int
    changes: tuple[Change, ...]

    def made(self, table: TableId) -> StoreObject | None:
        """Return the object that the request created in a table."""
        return next(
            (c.new for c in self.changes if c.kind is StoreAction.CREATE and c.table is table), None
        )

    def deleted(self, table: TableId) -> StoreObject | None:
        """Return the object that the request deleted from a table."""
        return next(
            (c.old for c in self.changes if c.kind is StoreAction.DELETE and c.table is table), None
        )


class Ledger:
    """The record of all applied commands.

    Attributes:
        indexes: log indexes of the commands. A *position* counts them from 1.
        requests: request id to its effect.
        objects: all existing objects.
    """

    def __init__(self) -> None:
        self.indexes: list[int] = []
        self.requests: dict[str, Effect] = {}
        self.objects: dict[tuple[TableId, str], StoreObject] = {}
        self._outcomes: list[tuple[tuple[str, ...], tuple[Change, ...]]] = []
        self._digests: dict[int, bytes] = {}
        self._attempts: set[bytes] = set()
        self._held: dict[tuple[object, ...], str] = {}
        self._subnets: dict[IPv4Network | IPv6Network, str] = {}
        self._past: defaultdict[Key, list[tuple[int, object]]] = defaultdict(list)
        self.snapshots = 0

    def position(self, index: int) -> int:
        """Return the number of commands up to a log index."""
        return bisect_right(self.indexes, index)

    def applied(
        self,
        position: int,
        index: int,
        data: bytes,
        results: Iterable[SwarmError | None],
        changes: tuple[Change, ...],
    ) -> None:
        """Note that a replica applied the command at this position."""
        told = tuple("" if each is None else f"{type(each).__name__}: {each}" for each in results)
        if position > len(self.indexes):
            assert not self.indexes or index > self.indexes[-1], "commands run backwards"
            self.indexes.append(index)
            self._outcomes.append((told, changes))
            self._learn(position, data, told, changes)
        assert self.indexes[position - 1] == index, f"command {position} is not at {index}"
        known = self._outcomes[position - 1]
        assert known == (told, changes), f"replicas differ at {index}: {known} and {told, changes}"

    def snapshot(self, position: int, data: bytes) -> None:
        """Note a replica's snapshot at this position."""
        digest = hashlib.sha256(data).digest()
        known = self._digests.setdefault(position, digest)
        assert known == digest, f"replicas hold different bytes after {position} commands"
        self.snapshots += 1

    def at(self, key: Key, position: int) -> object:
        """Return what clients could see of an object at a position."""
        past = self._past[key]
        place = bisect_right(past, position, key=lambda each: each[0])
        return past[place - 1][1] if place else None

    def _learn(
        self, position: int, data: bytes, told: tuple[str, ...], changes: tuple[Change, ...]
    ) -> None:
        rest = iter(changes)
        for attempt, refusal in zip(read_entry(data)[1], told, strict=True):
            assert attempt.id not in self._attempts, "one attempt is in the log twice"
            self._attempts.add(attempt.id)
            if refusal:
                continue
            mine = []
            for edit in attempt.changes:
                change = next(rest)
                assert (edit.action, edit.id) == (change.kind, change.item.id)
                mine.append(change)
                nodes = self._nodes_on(change.old) if isinstance(change.old, Network) else set()
                self._change(position, change)
                if isinstance(change.new, Network):
                    self._update_tasks(change.new)
                for _ in range(len(nodes)):  # they contain their networks, so they change with them
                    change = next(rest)
                    assert change.table is TableId.NODE
                    nodes.remove(change.item.id)
                    self._change(position, change)
            if attempt.request_id:
                assert attempt.request_id not in self.requests, (
                    f"request {attempt.request_id} took effect twice"
                )
                self.requests[attempt.request_id] = Effect(position=position, changes=tuple(mine))
        assert next(rest, None) is None, "changes of no transaction"

    def _nodes_on(self, network: Network) -> set[str]:
        nodes = (each for each in self.objects.values() if isinstance(each, Node))
        return {
            node.id
            for node in nodes
            if any(each.network.id == network.id for each in node.attachments)
        }

    def _update_tasks(self, network: Network) -> None:
        """Give tasks the new description of their network, which is not announced."""
        for key, task in self.objects.items():
            if isinstance(task, Task) and any(
                each.network.id == network.id for each in task.networks
            ):
                networks = tuple(
                    replace(each, network=network) if each.network.id == network.id else each
                    for each in task.networks
                )
                self.objects[key] = replace(task, networks=networks)

    def _change(self, position: int, change: Change) -> None:
        key = change.table, change.item.id
        assert self.objects.get(key) == change.old, f"{key} was {self.objects.get(key)}"
        if change.old is not None:
            self._free(change.old)
        if change.new is None:
            del self.objects[key]
        else:
            self._take(change.new)
            self.objects[key] = change.new
        self._past[known_as(change.item)].append((position, known_of(change.new)))

    # Who holds what ---------------------------------------------------------------------------

    def _take(self, item: StoreObject) -> None:
        for thing in holdings(item):
            other = self._held.setdefault(thing, item.id)
            assert other == item.id, f"{thing} is given to {other} and to {item.id}"
            if thing[0] == "address":
                subnets = [s for s, owner in self._subnets.items() if owner == thing[1]]
                address = ip_address(str(thing[2]))
                assert item.id == thing[1] or any(address in subnet for subnet in subnets), thing
        for subnet in subnets_of(item):
            for other_subnet, owner in self._subnets.items():
                overlap = subnet.version == other_subnet.version and subnet.overlaps(other_subnet)
                assert not overlap, f"{subnet} of {item.id} overlaps {other_subnet} of {owner}"
            self._subnets[subnet] = item.id

    def _free(self, item: StoreObject) -> None:
        for thing in set(holdings(item)):
            del self._held[thing]
        for subnet in subnets_of(item):
            del self._subnets[subnet]


def holdings(item: StoreObject) -> Iterator[tuple[object, ...]]:
    """Return what only this object may have: names, VNIs, ports and addresses."""
    if isinstance(item, Network):
        yield "network", item.spec.annotations.name.lower()
        options = item.driver_state.options if item.driver_state else {}
        for vni in options.get("com.docker.network.driver.overlay.vxlanid_list", "").split(","):
            yield "vni", int(vni)
        for config in item.ipam.configs if item.ipam else ():
            network = ip_network(config.subnet)
            for address in (network.network_address, network.broadcast_address, config.gateway):
                yield "address", item.id, str(address)
    elif isinstance(item, Task) and item.status.state <= TaskState.RUNNING:
        yield from _attached(item.networks)
    elif isinstance(item, Node):
        yield from _attached(item.attachments)
    elif isinstance(item, Service):
        yield "service", item.spec.annotations.name.lower()
        for vip in item.endpoint.virtual_ips if item.endpoint else ():
            yield "address", vip.network_id, vip.addr.partition("/")[0]
        for port in item.endpoint.ports if item.endpoint else ():
            yield "port", port.protocol.name, port.published_port


def _attached(attachments: Iterable[NetworkAttachment]) -> Iterator[tuple[object, ...]]:
    for each in attachments:
        for address in each.addresses:
            yield "address", each.network.id, address.partition("/")[0]


def subnets_of(item: StoreObject) -> tuple[IPv4Network | IPv6Network, ...]:
    if not isinstance(item, Network) or item.ipam is None:
        return ()
    return tuple(_subnet(config.subnet) for config in item.ipam.configs)


@lru_cache(maxsize=4096)
def _subnet(text: str) -> IPv4Network | IPv6Network:
    return ip_network(text)


def known_as(item: StoreObject) -> Key:
    """Return the key by which clients know an object."""
    if isinstance(item, Network):
        return "network", item.spec.annotations.name
    if isinstance(item, Service):
        return "service", item.spec.annotations.name
    return type(item).__name__.lower(), item.id


ENDED = "ended"
"""What clients see of a task that has ended."""
LIST = "list"
"""The node label that contains the clients' list."""


def known_of(item: StoreObject | None) -> object:
    """Return what a read shows of an object."""
    if isinstance(item, Task):
        if item.status.state > TaskState.RUNNING:
            return ENDED
        return tuple(address for each in item.networks for address in each.addresses)
    if isinstance(item, Node):
        return listed(item)
    return None if item is None else item.id


def listed(node: Node) -> tuple[str, ...]:
    """Return the list that clients append to on a node."""
    return tuple(filter(None, node.spec.annotations.labels.get(LIST, "").split(" ")))
