"""Reads the write-ahead log of a Docker manager.

A file is a sequence of frames: 8 bytes of length, a record, and padding to a multiple of 8 bytes.
The last file is preallocated, so zeros follow its last frame.

Source: etcd ``server/storage/wal``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import google_crc32c

from manager.migrate.sealing import parse_untrusted
from swarm.api.overswarm.dockerd import raft_pb2
from swarm.errors import WireError

METADATA: Final = 1
ENTRY: Final = 2
HARD_STATE: Final = 3
CHECKSUM: Final = 4
SNAPSHOT: Final = 5

SEGMENT_BYTES: Final = 64_000_000
"""Size to which Docker preallocates a write-ahead log file, in bytes."""

SECTOR_BYTES: Final = 512
"""Size of a disk sector, the unit of atomic writes."""

_HEADER: Final = 8
_LENGTH_BITS: Final = 56
"""Number of low bits in a frame header that hold the record's length."""
_PADDED: Final = 1 << 63
"""Frame header flag that indicates a padding size in the three bits above the length."""
_RECORD_HEAD: Final = re.compile(
    rb"\x08.\x10[\x80-\xff]*.\x1a([\x80-\xff]{0,8}[\x01-\x7f])", re.DOTALL
)
"""Matches the start of a log record, and captures the varint length of its data."""


class Wal:
    """Collects the entries after a snapshot from Docker's write-ahead log files.

    Attributes:
        entries: the consecutive entries after the snapshot. Their data is still encrypted.
        commit: index of the last entry that is known to be committed.
        torn: the last record was not written completely. Docker has not acknowledged it, and
            ignores it too.
        cut_short: the last file ends with a complete record, but without the preallocated space.
    """

    def __init__(self, snapshot_index: int = 0) -> None:
        self.entries: list[raft_pb2.Entry] = []
        self.commit = snapshot_index
        self.torn = False
        self.cut_short = False
        self._first = snapshot_index + 1
        self._crc: int | None = None

    def read_untrusted(self, data: bytes, *, last: bool) -> None:
        """Parse the next write-ahead log file and collect its entries.

        Raises:
            WireError: it is damaged, truncated, or does not continue the previous one.
        """
        count = 0
        for record in self._records(data, last=last):
            count += 1
            if record.type == ENTRY:
                self._append(parse_untrusted(raft_pb2.Entry, record.data))
            elif record.type == HARD_STATE:
                state = parse_untrusted(raft_pb2.HardState, record.data)
                self.commit = max(self.commit, state.commit)
            elif record.type not in {METADATA, CHECKSUM, SNAPSHOT}:
                raise WireError(f"it has a record of the unknown type {record.type}")
        if not count:
            raise WireError("it has no records")
        if last and self.commit >= self._first + len(self.entries):
            raise WireError(f"entry {self.commit} is committed, but missing")

    def _append(self, entry: raft_pb2.Entry) -> None:
        # Docker encrypts even empty entries, and no checksum covers a record's type.
        if not entry.data:
            raise WireError(f"entry {entry.index} has no content")
        position = entry.index - self._first
        if position > len(self.entries):
            missing = self._first + len(self.entries)
            raise WireError(f"entries {missing} to {entry.index - 1} are missing")
        # A new leader has overwritten the previous leader's uncommitted entries.
        del self.entries[max(position, 0) :]
        if position >= 0:
            self.entries.append(entry)

    def _records(self, data: bytes, *, last: bool) -> Iterator[raft_pb2.WalRecord]:
        offset = 0
        while header := int.from_bytes(data[offset : offset + _HEADER], "little"):
            start = offset + _HEADER
            stop = start + header % (1 << _LENGTH_BITS)
            end = stop
            if header & _PADDED:
                end += (header >> _LENGTH_BITS) & 0b111
            if end > len(data):
                raise WireError(f"it is truncated in the record at byte {offset}")
            try:
                record = self._verified(data[start:stop])
            except WireError as error:
                if last and _is_torn(data, start, stop):
                    self.torn = True
                    return
                raise WireError(f"the record at byte {offset} is damaged ({error})") from error
            yield record
            offset = end
        if not _is_zero(data, offset, len(data)):
            raise WireError(f"records are missing at byte {offset}")
        self.cut_short = last and offset == len(data) and len(data) < SEGMENT_BYTES

    def _verified(self, data: bytes) -> raft_pb2.WalRecord:
        record = parse_untrusted(raft_pb2.WalRecord, data)
        if record.type == CHECKSUM:
            if self._crc not in {None, record.crc}:
                raise WireError("the end of the previous file is missing")
        elif record.crc != google_crc32c.extend(self._crc or 0, record.data):
            raise WireError("wrong checksum")
        self._crc = record.crc
        return record


def _is_torn(data: bytes, start: int, end: int) -> bool:
    """Return whether an invalid record is a torn write at the end of the log."""
    if not _is_zero(data, end, len(data)):
        return False
    if head := _RECORD_HEAD.match(data, start):
        size = 0
        for position, byte in enumerate(head[1]):
            size |= (byte & 0x7F) << (7 * position)
        if head.end() + size != end:
            return False  # a damaged frame length has swallowed the records after this one
    next_sector = start - start % SECTOR_BYTES + SECTOR_BYTES
    boundaries = [start, *range(next_sector, end, SECTOR_BYTES)]
    parts = zip(boundaries, [*boundaries[1:], end], strict=True)
    return any(_is_zero(data, low, high) for low, high in parts)


def _is_zero(data: bytes, start: int, end: int) -> bool:
    return data.count(0, start, end) == end - start
