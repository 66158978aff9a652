"""Plays histories on a swarm, and observes each step's result."""

from __future__ import annotations

import contextlib
import itertools
import logging
import random
import subprocess
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException

from conformance.api import get, request
from conformance.histories import commands
from conformance.histories.archive import Archive
from conformance.histories.client import Command
from conformance.histories.cluster import REQUEST_TIMEOUT, Cluster
from conformance.histories.drains import DrainGroup
from conformance.histories.journal import Journal
from conformance.histories.model import Action, History, Image, Observation, Run, Step, Version
from conformance.histories.settling import Settling, is_over
from swarm.errors import SwarmError
from swarmctl.lab.processes import wait_until

STEP_TIMEOUT = 600
"""Seconds after which a service that keeps changing is observed as unsettled."""
CONFLICT_RETRIES = 5
BREAKDOWNS = (
    OSError,
    HTTPException,
    KeyError,
    ValueError,
    RuntimeError,
    SwarmError,
    subprocess.SubprocessError,
)
"""The errors that a swarm can cause by a missing, refused or malformed answer."""

log = logging.getLogger(__name__)


def play_all(cluster: Cluster, histories: Sequence[History], jobs: int, archive: Archive) -> None:
    """Play ``jobs`` histories at a time, and store each run, even one that breaks off."""

    def play(history: History, group: DrainGroup | None = None) -> None:
        try:
            run = [] if cluster.is_interrupted else _Player(cluster, history, group).play()
        finally:
            if group:
                group.leave()
        if cluster.is_interrupted:
            return
        archive.add(history, run)
        result = f"broke off: {run[-1].breakdown}" if run[-1].breakdown else "has run"
        log.info("%s: seed %d %s", archive.folder.name, history.seed, result)

    draining = [history for history in histories if history.drains]
    with ThreadPoolExecutor(jobs) as pool:
        try:
            list(pool.map(play, [history for history in histories if not history.drains]))
            for start in range(0, len(draining), jobs):
                members = draining[start : start + jobs]
                group = DrainGroup(cluster.set_worker, len(members))
                list(pool.map(play, members, itertools.repeat(group)))
                cluster.set_worker("active")  # in case all members have broken off
        except BaseException:
            cluster.interrupt()
            raise


class _Player:
    def __init__(self, cluster: Cluster, history: History, group: DrainGroup | None) -> None:
        self._cluster = cluster
        self._history = history
        self._group = group
        self._name = f"seed{history.seed}-{uuid.uuid4().hex[:6]}"
        self._services = [self._name]
        self._folder = cluster.folder / self._name
        self._port = cluster.allocate_port()
        self._journal = Journal(self._folder, cluster.exits.times)
        self._past: set[str] = set()
        self._is_repaired = False

    def play(self) -> Run:
        """Take all steps, and remove the service. An error becomes the last observation."""
        run: Run = []
        try:
            for step in self._history.steps:
                run.append(self._take(step))
            self._remove()
        except BREAKDOWNS as error:
            del run[len(self._history.steps) - 1 :]  # the removal is part of the last step
            run.append(Observation(version=0, serving=[], breakdown=repr(error)))
            with contextlib.suppress(*BREAKDOWNS):
                self._remove()
        return run

    def _remove(self) -> None:
        for name in self._services:
            request(self._cluster.api, "DELETE", f"services/{name}")

    def _take(self, step: Step) -> Observation:
        if step.action is Action.DRAIN:
            self._group.meet()
        self._journal.begin_step()
        if step.interrupts:
            self._begin_update(step.interrupts)
        match step.action:
            case Action.DRAIN:
                self._group.set_worker("drain")
            case Action.ACTIVATE:
                self._group.set_worker("active")
            case Action.DEPLOY_OTHER:
                self._deploy_other()
            case Action.REPAIR:
                self._cluster.add_image(commands.image_name(Image.LATE, self._name))
                (self._folder / "database").touch()
                self._is_repaired = True
            case _:
                with self._command(step) as command:
                    return self._observe(command)
        return self._observe(None)

    def _deploy_other(self) -> None:
        """Send the service's spec again, and add a service without tasks to its stack."""
        api = self._cluster.api
        service = get(api, f"services/{self._name}")
        spec, version = service["Spec"], service["Version"]["Index"]
        other = {
            "Name": f"{self._name}-other",
            "Labels": spec["Labels"],
            "TaskTemplate": {"ContainerSpec": spec["TaskTemplate"]["ContainerSpec"]},
            "Mode": {"Replicated": {"Replicas": 0}},
        }
        requests = [(f"{self._name}/update?version={version}", spec), ("create", other)]
        random.Random(self._history.seed).shuffle(requests)
        for path, body in requests:
            request(api, "POST", f"services/{path}", body)
        self._services.append(other["Name"])

    def _begin_update(self, version: Version) -> None:
        with self._command(Step(Action.RELEASE, version)):
            self._cluster.next_status(self._name)

    @contextlib.contextmanager
    def _command(self, step: Step) -> Iterator[Command]:
        """Start a step's command, and wait until the manager has accepted or refused it."""
        arguments = commands.arguments(self._history, step, self._name, self._folder, self._port)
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
        self._cluster.exits.check()
        self._past |= {task.id for task in status.tasks if is_over(task)}
        return Observation(
            version=status.version,
            replicas=status.replicas,
            serving=list(filter(settling.works, self._cluster.containers(self._name))),
            lowest=self._journal.lowest(),
            starts=self._journal.starts(),
            runs=self._journal.runs(),
            state=status.state,
            message=status.message,
            command=command.result if command else "",
            is_settled=is_settled,
            seconds=round(self._journal.seconds(), 1),
            tasks=list(settling.tasks.values()),
        )
