"""The host being migrated, and the migration steps that managers and workers share."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client
from swarm.contract import CERTIFICATES
from swarm.docker.client import EngineError
from swarm.errors import DeadlineError, HostError, PreconditionError, SwarmError
from swarm.identity.certs import certificates_untrusted, identity_of
from swarm.identity.keystore import CERT_FILE
from swarm.util.files import read_json, read_texts
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.findings import Finding, late_warning, steps_of
from swarmctl.migrate.journal import Journal, Record

POLL_SECONDS: Final = 0.5
ENTER_TIMEOUT: Final = 600.0
"""Base timeout for our daemon to join or leave the swarm, in seconds.

Three times ``--timeout`` is added, for the steps that this involves.
"""


class Progress(Protocol):
    """Reports a migration's steps and warnings to the user."""

    def step(self, text: str) -> None: ...
    def detail(self, text: str) -> None: ...
    def warn(self, text: str) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The host being migrated, with clients for its Docker engine and our daemon.

    Attributes:
        run_dir: our daemon's run directory.
        unlock_key: returns the unlock key; called only if it is needed.
        timeout: seconds that each step may take.
    """

    docker: Docker
    daemon: Client
    run_dir: Path
    journal: Journal
    progress: Progress
    unlock_key: Callable[[], str]
    timeout: float

    def wait(
        self,
        pending: Callable[[], str],
        *,
        timeout: float | None = None,
        pause: float = POLL_SECONDS,
    ) -> None:
        """Poll ``pending`` until it returns "" instead of a description of what is still pending.

        Each new description is shown to the user. Transient errors, such as those during a leader
        election, are retried. Raises DeadlineError on timeout.
        """
        seconds = self.timeout if timeout is None else timeout
        deadline = time.monotonic() + seconds
        shown = ""
        while True:
            try:
                text = pending()
            except SwarmError as error:
                if not error.retryable and not isinstance(error, EngineError):
                    raise
                text = f"an answer ({error})"
            if not text:
                return
            if time.monotonic() > deadline:
                raise DeadlineError(f"still waiting for {text} after {seconds:.0f} s")
            if text != shown:
                self.progress.detail(f"waiting for {text}")
                shown = text
            time.sleep(pause)

    def warn_of(self, findings: Iterable[Finding]) -> None:
        """Show the findings of a migration that goes ahead."""
        for finding in findings:
            self.progress.warn(late_warning(finding))
            for step in steps_of(finding):
                self.progress.detail(step)

    @property
    def enter_timeout(self) -> float:
        return ENTER_TIMEOUT + 3 * self.timeout

    def set_notice(self, notice: str) -> None:
        """Set the message that our daemon returns for commands while it is outside the swarm.

        An empty string clears it.
        """
        timeout = int(self.timeout) if notice else 0
        request = local_pb2.SetMigrationRequest(notice=notice, timeout=timeout)

        def pending() -> str:
            self.daemon.local.SetMigration(request)
            return ""

        self.wait(pending)

    def is_member(self, record: Record) -> bool:
        """Return whether our daemon has joined the migrated swarm.

        After a restore or a new join, it is no longer the recorded node. Raises PreconditionError
        if it is in another swarm.
        """

        def changing() -> str:
            # The daemon may still be rolling back a request from an interrupted run.
            pending = self.daemon.info().lifecycle == local_pb2.NODE_LIFECYCLE_PENDING
            busy = pending and not record.joined
            return "the daemon to finish an earlier request" if busy else ""

        self.wait(changing)
        info = self.daemon.info()
        if info.node_id in {"", record.node_id}:
            return bool(info.node_id)
        if record.joined and info.cluster_id == self._migrated_cluster():
            return True
        erases = ", which erases that swarm if this is its only manager" if info.manager else ""
        raise PreconditionError(
            f"Overswarm on this host is already part of a swarm: run 'swarm leave' first{erases}"
        )

    def _migrated_cluster(self) -> str:
        (certificate,) = read_texts(self.journal.aside / CERTIFICATES, (CERT_FILE,))
        return identity_of(certificates_untrusted(certificate.encode())[0]).cluster_id

    def leave_swarm_mode(self, record: Record) -> None:
        """Move Docker's files aside, and take the engine out of swarm mode.

        Leaving deletes the directory's content, so the files are moved first. Docker finishes its
        log through the descriptor that it has open. The engine keeps running, and so do containers
        that are not tasks.
        """
        if self.move_files_aside(record):
            self.docker.call("POST", "/swarm/leave", query={"force": "1"})

    def move_files_aside(self, record: Record) -> bool:
        """Move Docker's swarm files aside if needed. Return whether it is still in swarm mode."""
        swarm = self.docker.swarm()
        active: bool = swarm["LocalNodeState"] != "inactive"
        has_files = (self.journal.swarm_dir / "certificates").exists()
        is_other_node = swarm["NodeID"] not in {"", record.node_id}
        if self.journal.aside.exists() and (has_files or is_other_node):
            raise PreconditionError(
                "Docker on this host has joined a swarm again since the migration began:"
                " run 'docker swarm leave' first to continue that migration, or move"
                f" {self.journal.aside} away to migrate the new swarm"
            )
        self.journal.move_aside()
        return active


def new_record(journal: Journal, swarm: dict[str, Any]) -> Record:
    """Create this host's migration record from the result of :meth:`Docker.swarm`."""
    path = journal.swarm_dir / "docker-state.json"
    saved = read_json(path)
    if not isinstance(saved, dict):
        raise HostError(f"{path} is missing or damaged")
    return Record(
        node_id=swarm["NodeID"],
        manager=swarm["ControlAvailable"],
        listen_addr=saved.get("ListenAddr") or "",
        advertise_addr=saved.get("AdvertiseAddr") or swarm.get("NodeAddr") or "",
        data_path_addr=saved.get("DataPathAddr") or "",
    )
