"""The files from which a restarted agent takes over running endpoints.

==========================  ==================================================================
``attachments/<id>.json``   an endpoint, from before it is connected until it is disconnected
``networks/<id>``           the network as the manager described it
``memory/<id>``             the gossip entries of other nodes, one line for each change
``policies``                the network policies, which :mod:`agent.policy` saves
``service-names``           the services on these networks, with or without tasks
``ports.json``              published ports and their allowlists (:mod:`agent.ports`)
==========================  ==================================================================

They survive a restart of the agent, not of the host, so nothing is synced to disk.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import json
import operator
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias, TypeVar

import structlog

from agent.networks.attachment import Attachment, NetnsOwner
from agent.policy.gate import LOOKUPS
from agent.ports import allowlist_filter, held_ports
from swarm.api import codec
from swarm.errors import HostError, SwarmError
from swarm.model import Network
from swarm.util.files import from_json, private_directory, read_json, replace_file, write_json

COMPACT_FACTOR: Final = 4
COMPACT_MIN: Final = 1000
"""Number of lines above which a gossip cache file may be compacted.

The file must also have more than ``COMPACT_FACTOR`` lines per entry.
"""

T = TypeVar("T")

Scheduler: TypeAlias = Callable[[Callable[[], None]], object]
"""A function that arranges for its argument to be called soon."""

log = structlog.get_logger(component="networks")


class NetworkFiles:
    """Reads and writes the network state in the run directory. Failed writes raise HostError.

    With ``tidy``, reading removes damaged files and unfinished replacements.
    """

    def __init__(self, run_dir: Path, *, tidy: bool = True) -> None:
        self._tidy = tidy
        self._attachments = run_dir / "attachments"
        self._networks = run_dir / "networks"
        self._memory = run_dir / "memory"
        self.policies = run_dir / "policies"
        self.lookups = run_dir / LOOKUPS
        self.service_names = run_dir / "service-names"
        self._port_files = [run_dir / name for name in (*allowlist_filter.FILES, held_ports.MARKER)]

    def prepare(self) -> None:
        for path in (self._attachments, self._networks, self._memory):
            private_directory(path)

    def wipe(self) -> None:
        for path in (self._attachments, self._networks, self._memory):
            shutil.rmtree(path, ignore_errors=True)
        for path in (self.policies, self.lookups, self.service_names, *self._port_files):
            path.unlink(missing_ok=True)

    def save_attachment(self, attachment: Attachment) -> None:
        path = self._attachments / f"{attachment.endpoint_id}.json"
        record = {key.name: getattr(attachment, key.name) for key in dataclasses.fields(attachment)}
        owner = record.pop("owner")  # saved as two flags
        record |= {"foreign": owner.is_foreign, "engine": owner is NetnsOwner.DOCKER}
        write_json(path, record, indent=None)  # With an indent, json skips its fast C encoder.

    def delete_attachment(self, endpoint_id: str) -> None:
        (self._attachments / f"{endpoint_id}.json").unlink(missing_ok=True)

    def attachments(self) -> list[Attachment]:
        """Read every endpoint, in the order they were attached."""
        saved = self._read_each(self._attachments, _read_attachment)
        return sorted(saved, key=lambda attachment: attachment.order)

    def save_network(self, network: Network) -> None:
        replace_file(self._networks / network.id, codec.dumps(network))

    def delete_network(self, network_id: str) -> None:
        for directory in (self._networks, self._memory):
            (directory / network_id).unlink(missing_ok=True)

    def networks(self) -> list[Network]:
        return list(
            self._read_each(self._networks, lambda path: codec.loads(Network, path.read_bytes()))
        )

    def gossip_cache(self, network_id: str, schedule: Scheduler = operator.call) -> GossipCache:
        return GossipCache(self._memory / network_id, schedule)

    def _read_each(self, directory: Path, read: Callable[[Path], T]) -> Iterator[T]:
        for path in sorted(directory.glob("*")):
            try:
                if not path.name.startswith("."):
                    yield read(path)
                    continue
            except (SwarmError, OSError, TypeError, ValueError) as error:
                log.warning("state.file.damaged", path=str(path), detail=str(error))
            if self._tidy:
                path.unlink(missing_ok=True)


def _read_attachment(path: Path) -> Attachment:
    record = read_json(path)
    attachment = from_json(Attachment, record)
    if record.get("engine"):
        owner = NetnsOwner.DOCKER
    elif record.get("foreign"):
        owner = NetnsOwner.OTHER
    else:
        owner = NetnsOwner.AGENT
    return dataclasses.replace(attachment, owner=owner)


class CachedEntry(NamedTuple):
    """A gossip entry and the name of the gossip member that wrote it."""

    value: bytes
    owner: str


class GossipCache:
    """An on-disk cache of other nodes' gossip entries for one network.

    A restarted agent has to know them before gossip has synchronised: without them it would remove
    the remote endpoints from the kernel, and interrupt connections.

    ``schedule`` decides when changes are written. All that happen until then take one write.

    Attributes:
        entries: by table and key.
        unconfirmed: the entries that were read from the file and not received again since.
        silent: the entries of absent nodes, each with whether its node is expected back soon.
    """

    def __init__(self, path: Path, schedule: Scheduler = operator.call) -> None:
        self._path = path
        self._schedule = schedule
        self._unwritten: list[str] = []
        self._lines = 0
        self.entries: dict[tuple[str, str], CachedEntry] = {}
        self.unconfirmed: set[tuple[str, str]] = set()
        self.silent: dict[tuple[str, str], bool] = {}

    def load(self) -> None:
        """Load the cache file, skipping corrupt lines."""
        try:
            lines = self._path.read_text(encoding="ascii", errors="replace").splitlines()
        except OSError:
            return  # the file is missing or unreadable
        for line in lines:
            with contextlib.suppress(ValueError, TypeError):
                self._read_line(*json.loads(line))
        self._lines = len(lines)
        self.unconfirmed = set(self.entries)

    def _read_line(self, table: str, key: str, value: str | bool | None, owner: str = "") -> None:
        if isinstance(value, bool):
            if (table, key) in self.entries:
                self.silent[table, key] = value
            return
        self.silent.pop((table, key), None)
        if value is None:
            self.entries.pop((table, key), None)
        else:
            self.entries[table, key] = CachedEntry(base64.b64decode(value), owner)

    def put(self, table: str, key: str, entry: CachedEntry) -> None:
        self.unconfirmed.discard((table, key))
        was_silent = self.silent.pop((table, key), None) is not None
        if was_silent or self.entries.get((table, key)) != entry:
            self.entries[table, key] = entry
            self._append(_line(table, key, entry))

    def mark_silent(self, table: str, key: str, *, restarting: bool) -> None:
        """Record that an entry's node is absent, until the entry is put again."""
        if (table, key) in self.entries and self.silent.get((table, key)) is not restarting:
            self.silent[table, key] = restarting
            self._append(_silence_line(table, key, restarting=restarting))

    def remove(self, table: str, key: str) -> None:
        self.unconfirmed.discard((table, key))
        self.silent.pop((table, key), None)
        if self.entries.pop((table, key), None) is not None:
            self._append(_line(table, key, None))

    def _append(self, line: str) -> None:
        self._unwritten.append(line)
        if len(self._unwritten) == 1:
            self._schedule(self.flush)

    def flush(self) -> None:
        """Write the changes that are still waiting."""
        unwritten = self._unwritten
        if not unwritten:
            return
        self._unwritten = []
        self._lines += len(unwritten)
        with contextlib.suppress(OSError, HostError):  # a full disk must not stop the data plane
            if self._lines > max(COMPACT_MIN, COMPACT_FACTOR * len(self.entries)):
                lines = [_line(*key, entry) for key, entry in self.entries.items()]
                lines += [_silence_line(*key, restarting=soon) for key, soon in self.silent.items()]
                replace_file(self._path, "".join(lines).encode())
                self._lines = len(lines)
            else:
                with self._path.open("a", encoding="ascii") as file:
                    file.write("".join(unwritten))


def _silence_line(table: str, key: str, *, restarting: bool) -> str:
    """Encode an entry's silence as a line with three fields."""
    return json.dumps([table, key, restarting]) + "\n"


def _line(table: str, key: str, entry: CachedEntry | None) -> str:
    value = None if entry is None else base64.b64encode(entry.value).decode("ascii")
    return json.dumps([table, key, value, "" if entry is None else entry.owner]) + "\n"
