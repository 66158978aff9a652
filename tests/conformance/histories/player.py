"""Plays histories on a swarm, and observes each step's result."""

from __future__ import annotations

import contextlib
import itertools
import logging
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from conformance.histories import commands
from conformance.histories.archive import Archive
from conformance.histories.client import Command
from conformance.histories.cluster import REQUEST_TIMEOUT, Cluster
from conformance.histories.model import Action, History, Image, Observation, Run, Step, Version
from conformance.histories.settling import Settling, is_over
from swarm.errors import SwarmError
from swarmctl.lab.processes import wait_until

STEP_TIMEOUT = 600
"""Seconds after which a service that keeps changing is observed as unsettled."""
CONFLICT_RETRIES = 5

log = logging.getLogger(__name__)


def play_all(cluster: Cluster, histories: Sequence[History], jobs: int, archive: Archive) -> None:
    """Play ``jobs`` histories at a time. One that cannot be played is logged and not saved."""

    def play(history: History, group: _DrainGroup | None = None) -> None:
        try:
            if not cluster.is_interrupted:
                archive.add(history, _Player(cluster, history, group).play())
                log.info("%s: seed %d has run", archive.folder.name, history.seed)
        except (OSError, SwarmError, subprocess.SubprocessError, RuntimeError) as error:
            log.warning("%s: seed %d broke off: %r", archive.folder.name, history.seed, error)
        finally:
            if group:
                group.abort()  # the others must not wait for this history

    draining = [history for history in histories if history.drains]
    with ThreadPoolExecutor(jobs) as pool:
        try:
            list(pool.map(play, [history for history in histories if not history.drains]))
            for start in range(0, len(draining), jobs):
                members = draining[start : start + jobs]
                list(pool.map(play, members, itertools.repeat(_DrainGroup(cluster, len(members)))))
                cluster.set_worker("active")  # in case the group was aborted
        except BaseException:
            cluster.interrupt()
            raise


class _DrainGroup:
    """Barriers for histories that drain the worker together, because that affects them all."""

    def __init__(self, cluster: Cluster, size: int) -> None:
        timeout = 3 * STEP_TIMEOUT
        self.ready = threading.Barrier(size, timeout=timeout)
        self.drain = threading.Barrier(size, lambda: cluster.set_worker("drain"), timeout)
        self.activate = threading.Barrier(size, lambda: cluster.set_worker("active"), timeout)

    def abort(self) -> None:
        for barrier in (self.ready, self.drain, self.activate):
            barrier.abort()


class _Player:
    def __init__(self, cluster: Cluster, history: History, group: _DrainGroup | None) -> None:
        self._cluster = cluster
        self._history = history
        self._group = group
        self._name = f"seed{history.seed}-{uuid.uuid4().hex[:6]}"
        self._folder = cluster.folder / self._name
        self._past: set[str] = set()
        self._is_repaired = False

    def play(self) -> Run:
        self._folder.mkdir()
        try:
            return [self._take(step) for step in self._history.steps]
        finally:
            self._cluster.docker("service", "rm", self._name)

    def _take(self, step: Step) -> Observation:
        (self._folder / "runs").write_text("")
        if step.action is Action.DRAIN:
            self._group.ready.wait()
        if step.interrupts:
            self._begin_update(step.interrupts)
        match step.action:
            case Action.DRAIN:
                self._group.drain.wait()
            case Action.ACTIVATE:
                self._group.activate.wait()
            case Action.REPAIR:
                self._cluster.add_image(commands.image_name(Image.LATE, self._name))
                (self._folder / "database").touch()
                self._is_repaired = True
            case _:
                with self._command(step) as command:
                    return self._observe(command)
        return self._observe(None)

    def _begin_update(self, version: Version) -> None:
        with self._command(Step(Action.RELEASE, version)):
            self._cluster.next_status(self._name)

    @contextlib.contextmanager
    def _command(self, step: Step) -> Iterator[Command]:
        """Start a step's command, and wait until the manager has accepted or refused it."""
        arguments = commands.arguments(self._history, step, self._name, self._folder)
        for _ in range(CONFLICT_RETRIES):
            with contextlib.closing(Command(self._cluster.api, arguments, self._folder)) as command:
                wait_until(
                    lambda: bool(command.polls) or not command.is_running,
                    seconds=REQUEST_TIMEOUT,
                    what="the manager does not answer",
                )
                if "out of sequence" in command.output:
                    continue
                if command.result == "is refused" and step.action is not Action.ROLLBACK:
                    raise RuntimeError(f"{step.action} was refused: {command.output}")
                yield command
                return
        raise RuntimeError(f"{step.action} keeps conflicting with other changes")

    def _observe(self, command: Command | None) -> Observation:
        settling = Settling(self._history, self._past, is_repaired=self._is_repaired)
        deadline = time.monotonic() + STEP_TIMEOUT
        is_settled = False
        while not is_settled and time.monotonic() < deadline:
            status = self._cluster.next_status(self._name)
            is_settled = settling.has_settled(status)
            if is_settled and command and command.is_running:
                monitor = self._history.settings.monitor
                is_settled = command.has_verified(settling.changed_at, monitor)
        self._past |= {task.id for task in status.tasks if is_over(task)}
        return Observation(
            version=status.version,
            replicas=status.replicas,
            serving=list(filter(settling.works, self._cluster.containers(self._name))),
            runs=sorted(map(int, (self._folder / "runs").read_text().split())),
            state=status.state,
            message=status.message,
            command=command.result if command else "",
            is_settled=is_settled,
            tasks=list(settling.tasks.values()),
        )
