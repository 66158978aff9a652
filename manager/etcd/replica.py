"""Applies each entry of the log in etcd to this manager's state, once and in order."""

from __future__ import annotations

import asyncio
import hashlib
import json
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import structlog

from manager.etcd.client import EtcdClient, EtcdRefusedError, EtcdUnavailableError
from manager.etcd.layout import Layout, Position
from manager.etcd.sealing import TAG_BYTES, SealError, seal, unseal
from manager.replication import (
    DroppedError,
    NewHistory,
    NotLeaderError,
    QuorumLostError,
    StateMachine,
)
from swarm.api.overswarm.etcd import rpc_pb2 as pb
from swarm.errors import HostError, InvariantError, SwarmError, UnavailableError

PART_BYTES: Final = 1024 * 1024
"""Size of the snapshot part stored under one key, in bytes. Etcd limits requests to 1.5 MiB."""

TRAILING_ENTRIES: Final = 100
"""Number of entries kept after a snapshot for managers that lag slightly."""

MAX_SNAPSHOT_BYTES: Final = 64 * 1024 * 1024
"""Total size of applied entries that triggers a snapshot, in bytes."""

log = structlog.get_logger(__name__)


@dataclass(slots=True, kw_only=True)
class _Proposal:
    """A log entry that this manager has proposed, and its outcome."""

    tag: bytes
    applied: bool = False
    result: Any = None
    error: SwarmError | None = None


class Replica:
    """Applies the log in etcd to the state machine. ``position`` is the last applied entry."""

    def __init__(
        self,
        client: EtcdClient,
        layout: Layout,
        key: bytes,
        machine: StateMachine,
        new_history: NewHistory,
    ) -> None:
        self.position = Position()
        self.highest_index = 0
        """The highest index ever applied. If the log ends before it, etcd has lost entries."""
        self.entries = 0
        """Number of entries applied since the last snapshot."""
        self.bytes = 0
        """Total size of the entries applied since the last snapshot."""
        self._client = client
        self._layout = layout
        self._key = key
        self._machine = machine
        self._new_history = new_history
        self._proposal: _Proposal | None = None
        self._empty = machine.capture()()

    # Reading

    def take(self, kv: pb.KeyValue) -> bool:
        """Apply a log entry if it is the next one. Return False if earlier entries are missing."""
        index = self._layout.index_of(kv.key)
        if index <= self.position.index:
            return True
        if index > self.position.index + 1:
            return False
        try:
            data = unseal(self._key, self._associated_data(self.position), kv.value)
        except SealError:
            return False
        self._apply(index, data, kv.value[-TAG_BYTES:])
        return True

    def _apply(self, index: int, data: bytes, tag: bytes) -> None:
        result: Any = None
        failure: SwarmError | None = None
        try:
            result = self._machine.apply(index, data)
        except InvariantError:
            raise
        except SwarmError as error:
            failure = error
        self.position = Position(index=index, tag=tag)
        self.highest_index = max(self.highest_index, index)
        self.entries += 1
        self.bytes += len(data)
        proposal = self._proposal
        if proposal is not None and proposal.tag == tag:
            proposal.applied = True
            proposal.result = result
            proposal.error = failure

    async def catch_up(self, within: float) -> int:
        """Apply all entries that are currently in etcd, and return the index of the last one.

        Only one task at a time may call this.

        Raises:
            EtcdUnavailableError, EtcdRefusedError: see :class:`manager.etcd.client.EtcdClient`.
            HostError: the log is damaged.
        """
        index = await self._read_to_end(within)
        while self.position.index < self.highest_index:
            await self._skip_lost_indexes(within)
            index = await self._read_to_end(within)
        return index

    async def _skip_lost_indexes(self, within: float) -> None:
        """Continue the log after the entries that etcd has lost, so that no index is used twice.

        Any manager may do this. It has no effect if another one changes the log first.
        """
        end, layout = self.position, self._layout
        log.warning("log.entries_lost", last_index=end.index, applied=self.highest_index)
        surviving = await asyncio.to_thread(self._machine.capture())
        index, data = await asyncio.to_thread(self._new_history, self.highest_index, surviving)
        position = Position(index=index, tag=secrets.token_bytes(TAG_BYTES))
        try:
            manifest = await write_parts(
                self._client, layout, self._key, layout.is_last(end), position, data, within=within
            )
        except NotLeaderError:
            return
        await self._client.transact(layout.replace_log(end, position, manifest), within)

    async def _read_to_end(self, within: float) -> int:
        loaded: Position | None = None
        while True:
            position = self.position
            response = await self._client.transact(self._layout.read(position), within)
            if response.succeeded:
                return position.index
            entries, head = (result.response_range.kvs for result in response.responses)
            if all(map(self.take, entries)) and entries:
                # Compare the tags. The watch may have delivered these indexes from a log that etcd
                # has since lost.
                if head and head[0].value == self.position.tag:
                    return self.position.index
            elif self.position == position:
                # This manager is far behind, or etcd was restored from a backup.
                if position == loaded:
                    raise HostError(
                        f"entry {position.index + 1} of the log in etcd is damaged or missing:"
                        " restore etcd from a backup"
                    )
                loaded = await self._load(within)

    async def _load(self, within: float) -> Position:
        """Load the latest snapshot, or the empty state if there is none. Return its position."""
        key = self._layout.snapshot
        request = self._layout.get(key)
        request.success.extend(self._layout.get(self._layout.entry(1)).success)
        response = await self._client.transact(request, within)
        snapshots, firsts = (result.response_range.kvs for result in response.responses)
        if not snapshots and not firsts:
            raise UnavailableError(
                f"etcd has lost the log of this swarm ({self._layout.root.decode()}): restore etcd"
                " from a backup"
            )
        position = Position()
        data = self._empty
        if snapshots:
            manifest = json.loads(self._unseal(key, snapshots[0].value))
            position = Position(index=manifest["index"], tag=bytes.fromhex(manifest["tag"]))
            parts = [
                await self._load_part(position.index, number, within)
                for number in range(manifest["parts"])
            ]
            data = b"".join(parts)
            if hashlib.sha256(data).hexdigest() != manifest["sha256"]:
                raise UnavailableError("the snapshot in etcd changed while it was read")
        self._machine.restore(position.index, data)
        self.position = position
        self.highest_index = max(self.highest_index, position.index)
        self.entries = 0
        self.bytes = 0
        log.info("log.snapshot_loaded", index=position.index, bytes=len(data))
        return position

    async def _load_part(self, index: int, number: int, within: float) -> bytes:
        key = self._layout.part(index, number)
        response = await self._client.transact(self._layout.get(key), within)
        parts = response.responses[0].response_range.kvs
        if not parts:
            raise UnavailableError("the snapshot in etcd was replaced while it was read")
        return self._unseal(key, parts[0].value)

    def _unseal(self, place: bytes, sealed: bytes) -> bytes:
        try:
            return unseal(self._key, place, sealed)
        except SealError as error:
            raise HostError(
                f"{place.decode()} in etcd is damaged, or sealed with another key: restore etcd"
                " from a backup"
            ) from error

    def _associated_data(self, position: Position) -> bytes:
        """Return the associated data that chains the next entry to the one at ``position``."""
        return self._layout.entry(position.index + 1) + position.tag

    # Writing

    async def append(self, term: int, data: bytes, within: float) -> Any:
        """Append an entry as the leader of ``term``, and return the result of applying it.

        Only one task at a time may call this. The errors are those of ``ReplicatedLog.propose``.
        """
        position = self.position
        if position.index < self.highest_index:
            raise DroppedError("The log is being read from etcd again; try again.")
        sealed = seal(self._key, self._associated_data(position), data)
        proposal = self._proposal = _Proposal(tag=sealed[-TAG_BYTES:])
        response = pb.TxnResponse()
        try:
            # If a response is lost, the client retries. The retry then fails and returns our own
            # entry.
            response = await self._client.transact(
                self._layout.append(term, position, sealed), within
            )
            if response.succeeded:
                self.take(pb.KeyValue(key=self._layout.entry(position.index + 1), value=sealed))
            else:
                for entry in response.responses[0].response_range.kvs:
                    if not self.take(entry):
                        break
        except EtcdUnavailableError as error:
            if not proposal.applied:  # The watch may already have delivered the entry.
                raise QuorumLostError(
                    f"{error}; whether the change takes effect is unknown"
                ) from error
        except EtcdRefusedError as error:
            if not error.first:
                raise QuorumLostError(
                    f"{error}; whether the change takes effect is unknown"
                ) from error
            raise
        finally:
            self._proposal = None
        if proposal.applied:
            if proposal.error is not None:
                raise proposal.error
            return proposal.result
        raise _append_error(response, position)

    async def snapshot(self, term: int, within: float, appending: asyncio.Lock) -> None:
        """Write a snapshot to etcd as the leader of ``term``, and delete older entries.

        ``appending`` is held while the state is captured, to keep the log from growing.
        """
        async with appending:
            position = self.position
            encode = self._machine.capture()
            self.entries = self.bytes = 0
            request = self._layout.begin_snapshot(term, position)
            if not (await self._client.transact(request, within)).succeeded:
                raise NotLeaderError
        data = await asyncio.to_thread(encode)
        manifest = await write_parts(
            self._client,
            self._layout,
            self._key,
            self._layout.leads(term),
            position,
            data,
            within=within,
        )
        request = self._layout.put_snapshot(term, position, TRAILING_ENTRIES, manifest)
        if not (await self._client.transact(request, within)).succeeded:
            raise NotLeaderError
        log.info("log.snapshot_written", index=position.index, bytes=len(data))


async def write_parts(
    client: EtcdClient,
    layout: Layout,
    key: bytes,
    condition: pb.Compare,
    position: Position,
    data: bytes,
    *,
    within: float,
) -> bytes:
    """Write a snapshot's parts to etcd, and return the encrypted manifest that commits it.

    ``condition`` must hold for each request, and ``within`` limits its duration.

    Raises:
        NotLeaderError: the condition does not hold.
        EtcdUnavailableError, EtcdRefusedError: see :class:`manager.etcd.client.EtcdClient`.
    """
    count = 0
    for number, part in enumerate(_parts(data)):
        sealed = seal(key, layout.part(position.index, number), part)
        request = layout.put_part(condition, position.index, number, sealed)
        if not (await client.transact(request, within)).succeeded:
            raise NotLeaderError
        count += 1
    manifest = {
        "index": position.index,
        "tag": position.tag.hex(),
        "parts": count,
        "sha256": hashlib.sha256(data).hexdigest(),
    }
    return seal(key, layout.snapshot, json.dumps(manifest).encode())


def _parts(data: bytes) -> Iterator[bytes]:
    return (data[start : start + PART_BYTES] for start in range(0, len(data), PART_BYTES))


def _append_error(response: pb.TxnResponse, position: Position) -> SwarmError:
    """Return the error that explains why an appended entry was not applied."""
    if response.succeeded:
        return QuorumLostError("The log was replaced; whether the change takes effect is unknown.")
    entries, head = (result.response_range.kvs for result in response.responses)
    if entries:
        return DroppedError("Another leader's entry took this one's place; try again.")
    head_tag = head[0].value if head else b""
    if head_tag == position.tag:
        return NotLeaderError()
    return QuorumLostError("Leadership was lost; whether the change takes effect is unknown.")
