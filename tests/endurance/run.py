"""The main loop: creates the workload, runs rounds of operations and faults, and cleans up.

The checks run after each step.
"""

from __future__ import annotations

import math
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from http.client import HTTPException
from pprint import pformat

from support.application.client import failures
from support.waiting import wait_until

from endurance import application, diagnosis, leftovers, reports, traffic, workload
from endurance.busy_engine import HeldUpError
from endurance.connections import Connections
from endurance.etcd import Etcd
from endurance.faults import NoProcessError
from endurance.journal import Journal
from endurance.partial_faults import NoFailoverError
from endurance.plan import PlannedFault, PlannedOperation, Planner, Round
from endurance.resources import Resources
from endurance.silent_faults import UnnoticedError
from endurance.snapshot import Container, Outage, Snapshot
from endurance.streams import Streams
from endurance.testbed import COMMAND_SECONDS, Testbed
from endurance.workload import Command, docker
from swarm.errors import DeadlineError, SwarmError

Check = Callable[[Testbed, Snapshot], Iterable[str]]

CHECKS: tuple[Check, ...] = (*reports.CHECKS, *traffic.CHECKS, application.rows, reports.doctor)
"""What holds after every quiet period, also during an outage. The cheap checks come first."""

CYCLE_MINUTES = 10
"""Everything is removed at least this often."""

WRITE_SECONDS = 0.25
REQUEST_SECONDS = 30
POLL_SECONDS = 1.5
PROGRESS_SECONDS = 20


class ViolationError(Exception):
    """The arguments are the problems."""


class Run:
    """One run.

    A problem is a violation if it lasts for ``patience`` seconds without a new fault.
    """

    def __init__(self, bed: Testbed, planner: Planner, journal: Journal, patience: float) -> None:
        self._bed = bed
        self._planner = planner
        self._journal = journal
        self._patience = patience
        self._rounds = 0
        self._homes = reports.Homes()
        self._backups = application.Backups()
        self._etcd = Etcd(bed)
        self._checks = (*CHECKS, self._etcd.keys)

    def endure(self, minutes: float) -> None:
        """Start rounds for this long. Raises ViolationError."""
        self._etcd.prepare()
        workload.prepare_application(self._bed.site.stack)
        self._bed.site.client.pause, self._bed.site.client.timeout = WRITE_SECONDS, REQUEST_SECONDS
        self._insist(docker("swarm", "update", *workload.SETTINGS))
        self._settle(self._checks)
        baseline, resources = leftovers.Baseline(self._bed), Resources()
        self._settle([resources.growth])
        cycles = math.ceil(minutes / CYCLE_MINUTES)
        for _ in range(cycles):
            self._cycle(60 * minutes / cycles)
            self._journal.heading("Removing everything")
            self._settle([partial(self._work_off, workload.removals)])
            self._settle([self._backups.restore])
            self._settle([leftovers.store, baseline.hosts, resources.growth, *self._checks])
            # Docker's API hides a network that is being removed, but it keeps its subnet.
            self._insist(
                docker(
                    "network", "create", "-d", "overlay", f"--subnet={workload.SUBNET_POOL}", "all"
                )
            )
            self._settle([partial(self._work_off, workload.removals)])
            for line in resources.lines:
                self._journal.step(line)
            self._journal.count("quiet periods", "empty cluster")
        self._journal.count(
            "rows", "acknowledged and kept", len(self._bed.site.client.acknowledged())
        )
        self._journal.count("dumps", "restored", self._backups.restored)

    def _cycle(self, seconds: float) -> None:
        self._journal.heading("Creating the workload")
        self._settle([partial(self._work_off, self._etcd.missing)])
        self._settle([partial(self._work_off, partial(workload.missing, self._bed.site.stack))])
        with Connections(self._bed) as connections:
            now = self._settle(self._checks)
            end = time.monotonic() + seconds
            now = self._round(self._planner.opening_round(now), now, connections)
            while True:
                now = self._round(self._planner.round(now), now, connections)
                if time.monotonic() > end:
                    return

    def _round(self, plan: Round, before: Snapshot, connections: Connections) -> Snapshot:
        self._settle([connections.open_missing])
        self._rounds += 1
        self._journal.heading(f"Round {self._rounds}")
        with (
            self._streaming(plan, before),
            self._bed.site.client.writing(*application.entrances(self._bed, before)) as requests,
            self._etcd.client.writing(*self._etcd.entrances(before)) as writes,
        ):
            failed = self._disturb(plan, before)
            self._settle([partial(self._work_off, workload.strays)])
            for planned in failed:
                self._settle([partial(self._repeat, planned)])
            self._settle([partial(_effects, plan), *reports.CHECKS])
        application.count(self._journal, "requests", requests, must_succeed=plan.spares_requests)
        application.count(self._journal, "etcd writes", writes, must_succeed=plan.spares_writes)
        after = self._settle([partial(_effects, plan), *self._checks])
        self._journal.count("quiet periods", "after faults")

        connections.drop_touched(after, plan.partitioned)
        since = time.monotonic()
        self._settle([lambda *_: connections.silent(since)])
        damage = list(connections.broken())
        damage += reports.untouched_tasks(before, after, plan.touched, plan.cut_off)
        if plan.spares_writes:
            damage += (f"etcd: {write}" for write in failures(writes))
        if plan.spares_requests:
            damage += map(str, failures(requests))
        if damage:
            self._fail(after, damage)
        for route in connections.routes:
            self._journal.count("connections survived a round", route.kind)
        self._journal.step("all checks pass")
        return after

    @contextmanager
    def _streaming(self, plan: Round, now: Snapshot) -> Iterator[None]:
        """Keep streams open on the active hosts while the block runs, and then check them."""
        with ExitStack() as stack:
            hosts = [Streams(self._bed, host, plan, stack) for host in now.active]
            self._settle([streams.unopened for streams in hosts])
            yield
            for streams in hosts:
                streams.finish()
            self._settle([streams.losses for streams in hosts])
            for streams in hosts:
                for outcome in streams.outcomes:
                    self._journal.count("streams", outcome)

    def _disturb(self, plan: Round, before: Snapshot) -> list[PlannedOperation]:
        """Run operations and faults side by side, and return the operations that have failed."""
        with ExitStack() as outage:
            for fault in plan.faults:
                if fault.kind.outage:
                    outage.enter_context(self._applied(fault))
            brief = [fault for fault in plan.faults if not fault.kind.outage]
            with ThreadPoolExecutor(len(brief) + len(plan.operations)) as pool:
                faults = pool.map(self._inject, brief)
                errors = list(pool.map(self._operate, plan.operations))
                list(faults)
            if plan.outage:
                ongoing = replace(plan.outage, containers=tuple(before.running_containers()))
                self._settle([partial(self._work_off, workload.strays), *self._checks], ongoing)
                self._journal.count("quiet periods", "during an outage")
        return [planned for planned, error in zip(plan.operations, errors, strict=True) if error]

    # Faults

    def _inject(self, fault: PlannedFault) -> None:
        time.sleep(fault.delay)
        try:
            with self._applied(fault):
                time.sleep(0 if fault.kind.instant else fault.seconds)
        except NoProcessError as error:
            self._journal.step(f"no {fault}: {error}")
        except HeldUpError as error:
            self._fail(None, [f"during {fault}, {error}"])
        except NoFailoverError as error:
            self._fail(None, [f"requests keep failing during {fault}: {error}"])
        except UnnoticedError as error:
            self._fail(None, [f"during {fault}, {problem}" for problem in error.args])

    @contextmanager
    def _applied(self, fault: PlannedFault) -> Iterator[None]:
        self._journal.step(f"fault begins: {fault}")
        with fault.kind.apply(self._bed, *fault.hosts):
            self._journal.count("faults", fault.name)
            yield
        self._journal.step(f"fault is over: {fault}")

    # Commands

    def _operate(self, planned: PlannedOperation) -> list[str]:
        time.sleep(planned.delay)
        errors = self._execute(planned.operation.commands, planned.manager)
        self._journal.count("operations", planned.name)
        if errors:
            self._journal.count("operations failed at first", planned.name)
        return errors

    def _repeat(self, planned: PlannedOperation, _: Testbed, now: Snapshot) -> list[str]:
        """Repeat an operation that has failed, unless it took effect all the same."""
        operation = planned.operation
        if operation.is_done and operation.is_done(now):
            return []
        return self._execute([*workload.strays(now), *operation.commands], now.manager)

    def _insist(self, command: Command) -> None:
        self._settle([lambda _, now: self._execute([command], now.manager)])

    def _work_off(
        self, todo: Callable[[Snapshot], Iterable[Command]], _: Testbed, now: Snapshot
    ) -> list[str]:
        return self._execute(todo(now), now.manager)

    def _execute(self, commands: Iterable[Command], manager: str) -> list[str]:
        """Run commands until one fails, and return its error."""
        for words, host in commands:
            text = f"{host or manager}: {shlex.join(words)}"
            try:
                result = self._bed.run(host or manager, *words)
            except subprocess.TimeoutExpired:
                if self._has_missed_end(words, host):
                    self._journal.step(f"{text} hangs, because Docker has missed its end")
                    return [text]
                raise ViolationError(f"{text} has not ended in {COMMAND_SECONDS} s") from None
            if result.returncode:
                text += f" failed: {' '.join(result.stderr.split())}"
            self._journal.step(text)
            if result.returncode:
                return [text]
        return []

    def _has_missed_end(self, words: Sequence[str], host: str) -> bool:
        """Return whether ``docker run`` waits for a container without a process.

        This happens after a crash of containerd.
        """
        if tuple(words[:2]) != ("docker", "run"):
            return False
        try:
            process = Container.read(self._bed, host, workload.VISITOR).process
        except (OSError, HTTPException):
            return False
        return process is not None and not process.exists()

    # Checks

    def _settle(self, checks: Sequence[Check], outage: Outage | None = None) -> Snapshot:
        """Wait for a snapshot in which no check finds a problem. Raises ViolationError."""
        now, problems, reported = None, [], time.monotonic()

        def passes(*, thorough: bool = False) -> bool:
            nonlocal now, reported
            problems.clear()
            try:
                now = Snapshot(self._bed, outage)
                self._backups.observe(now)
                if moves := list(self._homes.moves(now)):
                    self._fail(now, moves)
                for check in checks:
                    problems.extend(check(self._bed, now))
                    if problems and not thorough:
                        break
            except (OSError, HTTPException, SwarmError) as error:
                problems.append(f"cannot examine the cluster: {error!r}")
            if problems and time.monotonic() > reported + PROGRESS_SECONDS:
                reported = time.monotonic()
                self._journal.step(f"waiting: {problems[0]}")
            return not problems

        try:
            wait_until(passes, seconds=self._patience, what="", pause=POLL_SECONDS)
        except DeadlineError:
            if not passes(thorough=True):
                opinion = diagnosis.second_opinion(self._bed, now) if now else ()
                self._fail(now, [*problems, *opinion])
        return now

    def _fail(self, now: Snapshot | None, problems: list[str]) -> None:
        if now:
            (self._journal.directory / "snapshot.txt").write_text(pformat(vars(now), width=160))
        for problem in problems:
            self._journal.step(f"VIOLATION: {problem}")
        raise ViolationError(*problems)


def _effects(plan: Round, _: Testbed, now: Snapshot) -> Iterator[str]:
    for planned in plan.operations:
        operation = planned.operation
        if operation.is_done and not operation.is_done(now):
            yield f"'{shlex.join(operation.commands[0].words)}' has succeeded, but has no effect"
