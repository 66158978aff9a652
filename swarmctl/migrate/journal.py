"""Stores a migration's progress and Docker's original swarm files in Docker's data directory.

The rename of Docker's directory is the commit point of the migration. Before it, a repeated command
starts over; after it, the command continues.

Uninstalling leaves these files in place. If Docker later enters another swarm, the next migration
renames the saved directory and starts afresh.
"""

from __future__ import annotations

import dataclasses
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from swarm.docker.network_choice import NetworkChoice
from swarm.errors import HostError, PreconditionError
from swarm.util.files import load, read_json, sync_directory, write_json
from swarmctl.migrate.additions import Additions
from swarmctl.migrate.dockerd import Config
from swarmctl.migrate.inventory import Container, Inventory
from swarmctl.migrate.stopped import RestartPolicy

SWARM_DIR: Final = "swarm"
ASIDE_DIR: Final = "swarm.before-overswarm"
JOURNAL_FILE: Final = "overswarm-migration.json"
PLAN_FILE: Final = "overswarm-migration-plan.json"


@dataclass(slots=True, kw_only=True)
class Record:
    """The persistent progress of one host's migration. It contains no secret keys.

    Attributes:
        manager: the host takes the swarm over; otherwise it moves as a worker.
        availability: the manager's availability before it was drained.
        autolock: Docker's files need the unlock key.
        demoted: ids of the other Docker managers.
        managers: addresses at which the worker finds the managers.
        attached: standalone containers that are still to be connected again, see ``attached``.
        joined: our daemon has entered the swarm. It must never do so from Docker's files again.
        finished: no step is left.
        inventory: the swarm right after the takeover, see ``changes``.
        undoing: the user has agreed to go back.
    """

    node_id: str
    manager: bool
    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    availability: str = ""
    autolock: bool = False
    demoted: list[str] = field(default_factory=list)
    managers: list[str] = field(default_factory=list)
    attached: list[dict[str, Any]] = field(default_factory=list)
    joined: bool = False
    finished: bool = False
    inventory: dict[str, Any] = field(default_factory=dict)
    undoing: bool = False

    def is_obsolete(self, swarm: dict[str, Any]) -> bool:
        """Return whether Docker has joined a swarm again since this migration.

        ``swarm`` is the result of :meth:`Docker.swarm`.
        """
        is_going_back = self.undoing and swarm["NodeID"] == self.node_id
        return self.joined and swarm["LocalNodeState"] == "active" and not is_going_back


@dataclass(slots=True, kw_only=True)
class Plan:
    """A host's migration plan, with a snapshot of its workloads before the migration.

    Attributes:
        before: the inventory at the start of the migration.
        before_undo: the inventory at the start of an undo.
        drains: the node is drained.
        config: Docker's configuration, if the tasks are adopted.
        obstacles: why the tasks cannot be adopted.
        untried: why Docker's changed configuration could not be tried.
        dependents: units that systemd may restart with Docker.
        redirects_socket: the migration gives Docker's socket to our daemon.
        awaits_promotion: containers with Docker's socket stay until the node is a manager again.
        networks: the user's choices of bridged and routed networks, and this host's containers.
        bridged: the names of the networks to which the takeover adds the option for bridging.
        additions: the addresses and routes that containers have added to their overlay interfaces.
        network_modes: the names that replace networks' IDs, by container ID; see ``network_ids``.
        lost_on_reload: the settings for whose sake Docker is not reloaded.
        delayed: the services that have a task on this host that waits to be started.
        mesh_subnets: the ingress subnets, if this host takes over a swarm that uses the mesh.
        restart_policies: those of stopped containers, which are off while Docker restarts.
        accepted_losses: the protections that the migration may end; see ``Loss``.
    """

    before: Inventory = field(default_factory=Inventory)
    before_undo: Inventory | None = None
    drains: bool = False
    config: Config | None = None
    obstacles: tuple[str, ...] = ()
    untried: str = ""
    dependents: tuple[str, ...] = ()
    redirects_socket: bool = False
    awaits_promotion: bool = False
    networks: NetworkChoice = field(default_factory=NetworkChoice)
    bridged: tuple[str, ...] = ()
    additions: tuple[Additions, ...] = ()
    network_modes: dict[str, str] = field(default_factory=dict)
    lost_on_reload: tuple[str, ...] = ()
    delayed: tuple[str, ...] = ()
    mesh_subnets: tuple[str, ...] = ()
    restart_policies: tuple[RestartPolicy, ...] = ()
    accepted_losses: tuple[str, ...] = ()

    @property
    def adopts(self) -> bool:
        return self.config is not None

    @property
    def kept(self) -> tuple[Container, ...]:
        """The containers that are still on this host after the migration."""
        containers = self.before.containers
        return tuple(container for container in containers if self.adopts or not container.task_id)


class Journal:
    """The files of a migration in Docker's data directory. All methods raise HostError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.swarm_dir = root / SWARM_DIR
        self.aside = root / ASIDE_DIR
        self._path = root / JOURNAL_FILE

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold a lock that prevents concurrent migrations on this host."""
        with _errors(f"open {self.root}"):
            descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise PreconditionError("'swarm migrate' is already running on this host") from None
            yield
        finally:
            os.close(descriptor)

    def load(self) -> Record | None:
        content = read_json(self._path)
        if content is None:
            if self.aside.exists():
                raise HostError(f"{self._path} is missing: restore it, or remove {self.aside}")
            return None
        try:
            return Record(**content)
        except TypeError as error:
            raise HostError(f"{self._path} is damaged: {error}") from error

    def save(self, record: Record) -> None:
        write_json(self._path, dataclasses.asdict(record), durable=True)

    def load_plan(self) -> Plan:
        return load(Plan, self.root / PLAN_FILE) or Plan()

    def save_plan(self, plan: Plan) -> None:
        write_json(self.root / PLAN_FILE, plan, durable=True)

    def remove(self) -> None:
        with _errors(f"remove {self._path}"):
            (self.root / PLAN_FILE).unlink(missing_ok=True)
            self._path.unlink(missing_ok=True)

    def retire(self) -> Path | None:
        """Archive an obsolete migration, and return the new path of its swarm files, if any."""
        kept = None
        with _errors(f"rename {self.aside}"):
            if self.aside.exists():
                kept = self.aside.rename(f"{self.aside}.{time.strftime('%Y%m%dT%H%M%S')}")
        self.remove()
        return kept

    def move_aside(self) -> None:
        """Rename Docker's swarm directory and leave an empty one in its place.

        This is idempotent.
        """
        with _errors(f"move {self.swarm_dir} to {self.aside}"):
            if not self.aside.exists():
                self.swarm_dir.rename(self.aside)
            self.swarm_dir.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self.root)

    def move_back(self) -> None:
        """Move Docker's original swarm directory back into place."""
        with _errors(f"move {self.aside} to {self.swarm_dir}"):
            self.aside.rename(self.swarm_dir)
            sync_directory(self.root)


@contextmanager
def _errors(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise HostError(f"cannot {action}: {error.strerror}") from error
