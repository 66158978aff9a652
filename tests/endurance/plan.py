"""Chooses the operations and faults of each round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from random import Random
from typing import TypeVar

from support.application.stack import Stack

from endurance.faults import DOWN_SECONDS, DURATIONS, FAULTS, Kind
from endurance.operations import OPERATIONS, Choice, Operation
from endurance.snapshot import Outage, Snapshot
from endurance.testbed import HOSTS, SURVIVOR
from endurance.workload import DATABASE, ETCD, PROXY, WEB, can_spare

T = TypeVar("T")

OPERATIONS_PER_ROUND = 6
FAULTS_PER_ROUND = (1, 2, 2, 3)
START_SECONDS = 4
"""Operations and faults begin within this time, so that faults hit work in progress."""


@dataclass(frozen=True)
class PlannedFault:
    name: str
    hosts: tuple[str, ...]
    delay: float
    seconds: float

    def __str__(self) -> str:
        return " ".join((self.name, *self.hosts))

    @property
    def kind(self) -> Kind:
        return FAULTS[self.name]


@dataclass(frozen=True)
class PlannedOperation:
    name: str
    operation: Operation
    manager: str
    delay: float


@dataclass(frozen=True)
class Round:
    operations: list[PlannedOperation]
    faults: list[PlannedFault]

    @property
    def outage(self) -> Outage | None:
        return _outage(self.faults)

    @property
    def touched(self) -> set[str]:
        """The services and hosts whose tasks may be replaced."""
        hosts = {host for each in self.faults if each.kind.stops_tasks for host in each.hosts}
        return hosts.union(*(each.operation.subjects for each in self.operations))

    @property
    def cut_off(self) -> set[str]:
        """The hosts that may lose the tasks that can run elsewhere."""
        return {host for fault in self.faults if fault.kind.moves_tasks for host in fault.hosts}

    @property
    def spares_writes(self) -> bool:
        """Whether etcd must acknowledge every write."""
        is_untouched = self.touched.isdisjoint((*HOSTS, ETCD))
        return is_untouched and all(fault.kind.hits_only_control_plane for fault in self.faults)

    @property
    def spares_requests(self) -> bool:
        """Whether the application must answer every request."""
        may_replace_web = WEB in self.touched or self.cut_off
        if may_replace_web and any(fault.kind.freezes for fault in self.faults):
            return False
        return (
            self.touched.isdisjoint((*HOSTS, DATABASE, PROXY))
            and not any(fault.kind.fails_requests for fault in self.faults)
            and not any(planned.operation.fails_requests for planned in self.operations)
        )

    @property
    def partitioned(self) -> set[str]:
        return {host for each in self.faults if each.kind.partitions for host in each.hosts}


class Deck:
    """Deals names in random order without repeats, so that a short run misses few.

    The names are reshuffled only when no usable one is left.
    """

    def __init__(self, names: Sequence[str], rng: Random) -> None:
        self._names = names
        self._rng = rng
        self._left: list[str] = []

    def deal(self, make: Callable[[str], T | None]) -> T | None:
        """Return what ``make`` returns for the first name that it can use.

        The others stay for later.
        """
        for _ in range(2):
            for name in dict.fromkeys(self._left):
                if made := make(name):
                    self._left.remove(name)
                    return made
            self._left = self._rng.sample(self._names, len(self._names))
        return None


class Planner:
    """The seed fixes the choices, as long as the cluster's state is the same.

    Timing is real, so that may differ.
    """

    def __init__(
        self, seed: int, faults: Sequence[str], stack: Stack, control_seconds: float = 0
    ) -> None:
        self._control_seconds = control_seconds
        self._stack = stack
        self._fault_rng, self._rng = Random(f"faults {seed}"), Random(f"operations {seed}")
        self._faults = Deck(faults, self._fault_rng)
        weighted = [name for name, (_, weight) in OPERATIONS.items() for _ in range(weight)]
        self._operations = Deck(weighted, self._rng)

    def opening_round(self, now: Snapshot) -> Round:
        """Cut an etcd member off from the managers, so that even a short run has a strict round."""
        host = max(task.host for task in now.running(ETCD))
        seconds = self._control_seconds or DOWN_SECONDS
        return Round([], [PlannedFault("block-2377", (host,), 0, seconds)])

    def round(self, now: Snapshot) -> Round:
        faults: list[PlannedFault] = []
        for _ in range(self._fault_rng.choice(FAULTS_PER_ROUND)):
            if fault := self._faults.deal(lambda name: self._fault(name, now, faults)):
                faults.append(fault)
                if fault.kind.alone:
                    break
        outage = _outage(faults)
        hosts = [host for host in HOSTS if not outage or host != outage.host]
        reserved = {host for fault in faults if fault.kind.runs_tasks for host in fault.hosts}
        choice = Choice(now, hosts, self._rng, self._stack)
        operations: list[PlannedOperation] = []
        if _affect_registry(faults):  # which only a new image would notice
            operations.append(self._operation("release", choice, []))
        for _ in range(OPERATIONS_PER_ROUND - len(operations)):
            if planned := self._operations.deal(
                lambda n: self._operation(n, choice, operations, reserved)
            ):
                operations.append(planned)
        return Round(operations, faults)

    def _fault(self, name: str, now: Snapshot, others: list[PlannedFault]) -> PlannedFault | None:
        kind, rng = FAULTS[name], self._fault_rng
        hosts = [
            host
            for host in rng.sample(HOSTS, len(HOSTS))
            if all(host not in each.hosts for each in others)
            and (host in now.managers or not kind.on_manager)
            and (host == now.leader or not kind.on_leader)
            and (host in now.active or not kind.runs_tasks)
            and (host != SURVIVOR or not kind.kills)
            and ((host in now.active and can_spare(now, host)) or not kind.outage)
        ]
        if len(hosts) < kind.hosts or (kind.outage and _outage(others)):
            return None
        if kind.alone and others:
            return None
        if not kind.hosts and _affect_registry(others):
            return None
        delay = rng.uniform(0, START_SECONDS)
        seconds = rng.choice(DURATIONS)
        if kind.hits_only_control_plane and self._control_seconds:
            seconds = self._control_seconds
        return PlannedFault(name, tuple(hosts[: kind.hosts]), delay, seconds)

    def _operation(
        self,
        name: str,
        choice: Choice,
        others: list[PlannedOperation],
        reserved: Collection[str] = (),
    ) -> PlannedOperation | None:
        operation = OPERATIONS[name][0](choice)
        taken = {subject for each in others for subject in each.operation.subjects}
        taken.update(reserved)
        if not operation or not taken.isdisjoint(operation.subjects):
            return None
        manager = self._rng.choice([host for host in choice.now.managers if host in choice.hosts])
        return PlannedOperation(name, operation, manager, self._rng.uniform(0, START_SECONDS))


def _affect_registry(faults: Sequence[PlannedFault]) -> bool:
    return any(not fault.hosts for fault in faults)


def _outage(faults: Sequence[PlannedFault]) -> Outage | None:
    for fault in faults:
        if fault.kind.outage:
            return Outage(fault.hosts[0], whole=fault.kind.outage == "host")
    return None
