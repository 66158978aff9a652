"""Reads and writes the files in a node's state and run directories.

In the state directory:

- ``node.json``: identity and addresses. It exists only while the node is in a cluster.
- ``origin.json``: how the addresses were chosen.
- ``state.json``: the known managers, in dockerd's format.
- ``certificates/``: see ``swarm.identity.keystore``.
- ``manager.json``: the configuration of the manager process, on manager nodes.
- ``engine``: cached information about the container engine.
- ``unreachable``: why NAT keeps other nodes from reaching this one, if it does.
- ``contact``: when a manager was last heard, if a restored one has sent a notice.
- ``migration``: the notice that commands show while ``swarm migrate`` is unfinished.
- ``backup``: the cluster state that the manager process is about to restore.

In the run directory:

- ``session.json``: the session ID, encryption keys and node object.
- ``former-nodes``: the node IDs that this host had before its state directory was lost.
- ``gossip``: this node's name in gossip.
- ``members.json``: the addresses of some gossip members.
- ``attachments/`` and others: see ``agent.networks.files``.

Files in the state directory survive a reboot and are synced to disk. Files in the run directory,
usually a tmpfs, survive only a restart of the agent, so that an attach never waits for a disk.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import ipaddress
import os
import re
import shutil
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

import structlog

from agent.member.address import Addresses, split_host_port
from agent.networks.files import NetworkFiles
from agent.networks.lans import lan_files
from swarm.api import codec
from swarm.contract import (
    BACKUP,
    CERTIFICATES,
    ETCD_STATE,
    IMAGES,
    MANAGER_CONFIG,
    MANAGER_ROLE_FILE,
    RAFT,
)
from swarm.errors import HostError, PreconditionError, SwarmError
from swarm.identity.certs import Credentials
from swarm.identity.keystore import KeyStore
from swarm.model import EncryptionKey, Node, NodeDescription, Peer
from swarm.util.disk import DiskQueue
from swarm.util.files import (
    from_json,
    load,
    private_directory,
    public_directory,
    read_json,
    replace_file,
    write_json,
)

NODE_FILE: Final = "node.json"
MANAGERS_FILE: Final = "state.json"
ORIGIN_FILE: Final = "origin.json"
ENGINE_FILE: Final = "engine"
MIGRATION_FILE: Final = "migration"
NAT_FILE: Final = "unreachable"
CONTACT_FILE: Final = "contact"

_ORIGIN: Final = ("detected", "listen_interface", "advertise_interface", "data_path_interface")
_GOSSIP_NAME: Final = re.compile(r"(?=.*[a-f])[0-9a-f]{12}")

P = ParamSpec("P")
T = TypeVar("T")

log = structlog.get_logger(component="state")


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberInfo:
    """Identity, role and addresses of this node in its cluster."""

    node_id: str
    cluster_id: str
    manager: bool
    addresses: Addresses
    suspended: Addresses | None = None
    """The configured addresses, while ``addresses`` has the loopback address for a lost one."""

    @property
    def configured(self) -> Addresses:
        """The addresses that are saved, and shown to the user."""
        return self.suspended or self.addresses

    def others(self, managers: Iterable[Peer]) -> tuple[Peer, ...]:
        """Return all managers except this node."""
        return tuple(
            peer
            for peer in managers
            if peer.node_id != self.node_id and peer.addr != self.addresses.manager
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedSession:
    """The session state that lets a restarted agent run before a manager responds."""

    session_id: str = ""
    keys: tuple[EncryptionKey, ...] = ()
    node: Node | None = None


@dataclass(frozen=True, slots=True)
class _StoredSession:
    session_id: str
    keys: tuple[bytes, ...]
    node: bytes | None


def _queued(
    method: Callable[Concatenate[StateDirectory, P], T],
) -> Callable[Concatenate[StateDirectory, P], Coroutine[Any, Any, T]]:
    """Turn a blocking method of StateDirectory into a coroutine that runs it in the disk queue."""

    @functools.wraps(method)
    async def call(directory: StateDirectory, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await directory.disk.run(method, directory, *args, **kwargs)

    return call


class StateDirectory:
    """The state directory. Its coroutines raise HostError if a file cannot be read or written.

    What a running node learns is kept in memory and saved in the background, so that a hanging disk
    holds up only changes of the membership. :meth:`load_learned` reads it.

    Attributes:
        disk: runs the reads and writes in order, so that none of them follows :meth:`wipe`.
        managers: the known managers.
        engine: the last known information about the container engine.
        nat_problem: why NAT keeps other nodes from reaching this one, if it does.
        manager_heard_at: a time at which a manager answered, in seconds since the epoch, or 0.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.disk = DiskQueue()
        self.managers: tuple[Peer, ...] = ()
        self.engine = NodeDescription()
        self.nat_problem = ""
        self.manager_heard_at = 0.0
        self._has_log_in_etcd = False
        self._probes = DiskQueue()

    @property
    def certificates(self) -> Path:
        return self.path / CERTIFICATES

    async def has_log_in_etcd(self) -> bool:
        """Return whether this manager's log is in etcd, or the last answer if the disk hangs."""
        exists = (self.path / RAFT / ETCD_STATE).exists
        self._has_log_in_etcd = await self._probes.read(exists, self._has_log_in_etcd)
        return self._has_log_in_etcd

    @_queued
    def has_manager(self) -> bool:
        return (self.path / MANAGER_CONFIG).exists()

    @_queued
    def load(self) -> MemberInfo | None:
        """Load the stored membership, or return None if the node is not part of a cluster."""
        if not (self.path / NODE_FILE).exists():
            return None
        content = read_json(self.path / NODE_FILE)
        try:
            stored = {**self._load_origin(), **content["addresses"]}
            info = from_json(MemberInfo, {**content, "addresses": stored})
            addresses = info.addresses
            for address in (
                addresses.advertise,
                addresses.data_path,
                addresses.listen_host or "::",
            ):
                ipaddress.ip_address(address)
        except (KeyError, TypeError, ValueError, SwarmError) as error:
            raise HostError(f"{self.path / NODE_FILE} is damaged: {error}") from error
        return info

    @_queued
    def rebuild(self, addresses: Addresses) -> MemberInfo:
        """Reconstruct a damaged membership from this node's certificate."""
        identity = KeyStore(self.certificates).identity()
        return MemberInfo(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            manager=(self.path / MANAGER_CONFIG).exists(),
            addresses=addresses,
        )

    @_queued
    def save(self, info: MemberInfo) -> None:
        content = dataclasses.asdict(dataclasses.replace(info, addresses=info.configured))
        del content["suspended"]
        origin = {key: content["addresses"].pop(key) for key in _ORIGIN}
        content["addresses"] = {key: value for key, value in content["addresses"].items() if value}
        write_json(self.path / ORIGIN_FILE, origin, durable=True)
        write_json(self.path / NODE_FILE, content, durable=True)

    def _load_origin(self) -> dict[str, Any]:
        """Load the record of how the node's addresses were chosen.

        If the file is damaged, they are treated as set by the user, and so never change.
        """
        try:
            content = read_json(self.path / ORIGIN_FILE)
            if content is None:  # Stored data: before 0.2, there was no such file.
                return {}
            return {key: content[key] for key in _ORIGIN}
        except (HostError, KeyError, TypeError) as error:
            log.warning("state.origin.damaged", detail=str(error))
            return {"detected": False}

    @_queued
    def load_learned(self) -> None:
        """Load what an earlier run has learned. Damaged files count as empty."""
        self.managers = self._load_managers()
        self._has_log_in_etcd = (self.path / RAFT / ETCD_STATE).exists()
        with contextlib.suppress(OSError, SwarmError):
            self.engine = codec.loads(NodeDescription, (self.path / ENGINE_FILE).read_bytes())
        with contextlib.suppress(OSError):
            self.nat_problem = (self.path / NAT_FILE).read_text(encoding="utf-8", errors="replace")
        with contextlib.suppress(HostError):
            self.manager_heard_at = load(float, self.path / CONTACT_FILE) or 0.0

    def _load_managers(self) -> tuple[Peer, ...]:
        try:
            peers = load(tuple[Peer, ...], self.path / MANAGERS_FILE) or ()
            for peer in peers:
                split_host_port(peer.addr)
        except SwarmError as error:
            log.warning("state.managers.damaged", detail=str(error))
            return ()
        return peers

    async def save_managers(self, peers: tuple[Peer, ...]) -> None:
        """Set the known managers, and wait until they are on disk."""
        self.managers = peers
        await self.disk.run(self._write_managers)

    def learn_managers(self, peers: tuple[Peer, ...]) -> None:
        self.managers = peers
        self.disk.save("managers", self._write_managers)

    def _write_managers(self) -> None:
        write_json(self.path / MANAGERS_FILE, self.managers, durable=True)

    def learn_engine(self, facts: NodeDescription) -> None:
        self.engine = facts
        content = codec.dumps(facts)
        self.disk.save(
            "engine", lambda: replace_file(self.path / ENGINE_FILE, content, durable=True)
        )

    def learn_nat_problem(self, problem: str) -> None:
        self.nat_problem = problem
        self.disk.save("nat", lambda: _replace_or_delete(self.path / NAT_FILE, problem))

    def learn_contact(self, heard_at: float) -> None:
        self.manager_heard_at = heard_at
        text = str(heard_at or "")
        self.disk.save("contact", lambda: _replace_or_delete(self.path / CONTACT_FILE, text))

    @_queued
    def save_credentials(self, credentials: Credentials) -> None:
        KeyStore(self.certificates).save(credentials)

    @_queued
    def load_manager_config(self) -> dict[str, Any]:
        """Load the manager's configuration.

        A damaged file counts as empty, because the configuration can be derived again.
        """
        try:
            content = read_json(self.path / MANAGER_CONFIG)
        except HostError as error:
            log.warning("state.manager.damaged", detail=str(error))
            return {}
        return content if isinstance(content, dict) else {}

    @_queued
    def save_manager_config(self, config: Mapping[str, Any]) -> None:
        write_json(self.path / MANAGER_CONFIG, config, durable=True)

    @_queued
    def save_backup(self, state: bytes) -> None:
        """Save the state of a cluster, which the manager restores and then deletes."""
        replace_file(self.path / BACKUP, state, durable=True)

    @_queued
    def load_migration(self) -> str:
        """Return the notice of an unfinished migration, or an empty string if there is none."""
        try:
            return (self.path / MIGRATION_FILE).read_text(errors="replace")
        except OSError:
            return ""

    @_queued
    def save_migration(self, notice: str) -> None:
        """Save the notice of an unfinished migration, or delete it if ``notice`` is empty.

        The notice survives a failed attempt to enter the swarm.
        """
        if notice:
            private_directory(self.path)
        _replace_or_delete(self.path / MIGRATION_FILE, notice)

    @_queued
    def require_unused(self) -> None:
        """Create the directory, or raise PreconditionError if it contains files.

        Leaving the cluster deletes everything in it.
        """
        private_directory(self.path)
        files = sorted({entry.name for entry in self.path.iterdir()} - {MIGRATION_FILE})
        if files:
            raise PreconditionError(
                f"the state directory {self.path} is not empty ({', '.join(files[:3])}): "
                "use another one, or remove what is left of an earlier cluster"
            )

    @_queued
    def wipe(self) -> None:
        """Delete everything in the state directory except the migration notice.

        ``node.json`` goes first, so that a crash cannot leave an incomplete membership.
        """
        self.managers = ()
        self.engine = NodeDescription()
        self.nat_problem = ""
        self.manager_heard_at = 0.0
        (self.path / NODE_FILE).unlink(missing_ok=True)
        if not self.path.exists():
            return
        for entry in self.path.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry, ignore_errors=True)
            elif entry.name != MIGRATION_FILE:
                entry.unlink(missing_ok=True)

    @_queued
    def wipe_manager(self) -> None:
        """Delete the files of the manager process after a demotion."""
        with contextlib.suppress(OSError):
            os.utime(self.path / IMAGES)  # starts their retention period; see agent.images.fetcher
        (self.path / MANAGER_CONFIG).unlink(missing_ok=True)
        shutil.rmtree(self.path / RAFT, ignore_errors=True)

    @_queued
    def wipe_log(self) -> None:
        """Delete the manager's copy of the log."""
        shutil.rmtree(self.path / RAFT, ignore_errors=True)


class RunDirectory:
    """The directory for node state that lasts until the next reboot.

    Damaged files count as missing, because the cluster sends their content again.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def prepare(self) -> None:
        """Create the run directory. Any user may traverse it, and each socket limits access.

        Raises HostError.
        """
        with contextlib.suppress(OSError):  # reported below
            public_directory(self.path.parent)
        private_directory(self.path, mode=0o711)

    @property
    def has_routers(self) -> bool:
        """Whether a data plane has run since the host booted, and was not removed."""
        return (self.path / "netns").exists()

    def publish_role(self, *, is_manager: bool) -> None:
        """Tell the API process whether it may read directly from the manager process."""
        path = self.path / MANAGER_ROLE_FILE
        try:
            if is_manager:
                path.touch(mode=0o600)
            else:
                path.unlink(missing_ok=True)
        except OSError as error:
            log.warning("state.role.unpublished", reason=str(error))

    def load_session(self) -> SavedSession:
        try:
            stored = load(_StoredSession, self.path / "session.json")
            if stored is None:
                return SavedSession()
            return SavedSession(
                session_id=stored.session_id,
                keys=tuple(codec.loads(EncryptionKey, key) for key in stored.keys),
                node=codec.loads(Node, stored.node) if stored.node else None,
            )
        except SwarmError as error:
            log.warning("state.session.damaged", detail=str(error))
            return SavedSession()

    def save_session(self, session: SavedSession) -> None:
        """Save the session. Raises HostError."""
        keys = tuple(map(codec.dumps, session.keys))
        node = None if session.node is None else codec.dumps(session.node)
        write_json(self.path / "session.json", _StoredSession(session.session_id, keys, node))

    def former_nodes(self, node_id: str) -> tuple[str, ...]:
        """Return the other node IDs that this host has used since it last booted or left a swarm.

        Their containers may still be running if the state directory was lost. Call this before a
        new session is saved.
        """
        path = self.path / "former-nodes"
        last = self.load_session().node
        known = path.read_text(encoding="ascii", errors="replace").split() if path.exists() else []
        if last is not None and last.id not in {node_id, *known}:
            known.append(last.id)
            replace_file(path, "\n".join(known).encode())
        return tuple(former_id for former_id in known if former_id != node_id)

    def gossip_name(self, fresh: str) -> str:
        """Return this node's name in gossip, or save ``fresh`` as its name if it has none yet.

        If the name changed with a restart, the other nodes would drop this node's entries for a
        while.
        """
        path = self.path / "gossip"
        try:
            name = path.read_text(encoding="ascii").strip()
        except (OSError, UnicodeDecodeError):
            name = ""
        if not _GOSSIP_NAME.fullmatch(name):
            name = fresh
            replace_file(path, name.encode("ascii"))
        return name

    def forget_gossip_name(self) -> None:
        """Discard this node's gossip name, because gossip rejects a known name at a new address."""
        (self.path / "gossip").unlink(missing_ok=True)

    def load_members(self) -> tuple[tuple[str, int], ...]:
        """Return the addresses of some gossip members as (IP address, port)."""
        try:
            content = load(tuple[tuple[str, int], ...], self.path / "members.json") or ()
            return tuple(_address(host, port) for host, port in content)
        except (SwarmError, ValueError) as error:
            log.warning("state.members.damaged", detail=str(error))
            return ()

    def save_members(self, members: Iterable[tuple[str, int]]) -> None:
        """Save the addresses of some gossip members. Raises HostError."""
        write_json(self.path / "members.json", tuple(members))

    def wipe(self) -> None:
        """Delete the membership's files, but keep sockets and containers."""
        NetworkFiles(self.path).wipe()
        lan_files(self.path).wipe()
        for name in ("session.json", "former-nodes", "gossip", "members.json"):
            (self.path / name).unlink(missing_ok=True)


def _replace_or_delete(path: Path, text: str) -> None:
    if text:
        replace_file(path, text.encode(), durable=True)
        return
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise HostError(f"cannot delete {path}: {error.strerror}") from error


def _address(host: str, port: int) -> tuple[str, int]:
    if not 0 < port < 1 << 16:
        raise ValueError(f"{port} is not a port")
    return str(ipaddress.ip_address(host)), port
