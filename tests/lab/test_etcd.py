"""Managers whose log is in etcd, while members of etcd and managers are killed in turn."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest
from support.lab.cluster import PROGRAM, Cluster
from support.lab.labs import clean_lab
from support.lab.majority import await_managers, await_writes
from support.lab.writer import Writer
from support.lab.writer import check as check_ledger
from support.managers.histories import Call, Step, check
from support.store.etcd import Etcd, lab_etcd
from support.waiting import eventually

from manager.rpc.access import derived_id
from swarm.api.docker.swarmkit import control_pb2
from swarm.client import Client
from swarm.contract import REQUEST_ID_KEY
from swarm.errors import NotFoundError, SwarmError
from swarmctl.lab.cluster import Lab

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release]

MANAGERS = ("m1", "m2", "m3")
MEMBERS = ("e1", "e2", "e3")
WRITES = 70
"""After each fault and each repair."""

NAMES = [f"net{number}" for number in range(12)]
"""Few, so that clients meet each other's networks."""

CALL_SECONDS = 20.0


@pytest.fixture
def hosts() -> Iterator[tuple[Lab, Etcd]]:
    """Three managers, a worker, and three hosts with etcd."""
    with clean_lab("etcd") as lab:
        lab.build([*MANAGERS, "w1"])
        for host in MEMBERS:
            lab.add_bare(host)
        with lab_etcd(lab, MEMBERS) as etcd:
            lab.form([*MANAGERS, "w1"], log=etcd.url)
            await_managers(lab, "m1", 3)
            yield lab, etcd


@dataclass(slots=True)
class History:
    """What clients saw of each network's name. Its state is the id of the network, or None."""

    calls: defaultdict[str, list[Call]] = field(default_factory=lambda: defaultdict(list))
    outcomes: Counter[str] = field(default_factory=Counter)
    failures: set[str] = field(default_factory=set)
    numbers: Iterator[int] = field(default_factory=itertools.count)

    def write(self, client: Client, node_id: str, name: str) -> None:
        """Create the network, or remove it if it exists."""
        request_id = f"r{next(self.numbers)}"
        metadata = ((REQUEST_ID_KEY, request_id),)
        start = time.monotonic_ns()
        known = self._find(client, name)
        self._add(name, start, f"read {known}", lambda state: (state,) if state == known else ())
        start = time.monotonic_ns()
        if known is None:
            made = derived_id(f"{node_id}/{request_id}")
            request = control_pb2.CreateNetworkRequest()
            request.spec.annotations.name = name
            steps = (
                lambda state: (made,) if state is None else (),
                lambda state: (state,) if state is not None else (),
            )
            call = lambda: client.control.CreateNetwork(  # noqa: E731
                request, timeout=CALL_SECONDS, metadata=metadata
            )
            self._call(call, name, f"create {made}", start, *steps)
        else:
            request = control_pb2.RemoveNetworkRequest(network_id=known)
            steps = (
                lambda state: (None,) if state == known else (),
                lambda state: (state,) if state != known else (),
            )
            call = lambda: client.control.RemoveNetwork(  # noqa: E731
                request, timeout=CALL_SECONDS, metadata=metadata
            )
            self._call(call, name, f"remove {known}", start, *steps)

    def _call(
        self,
        call: Callable[[], object],
        name: str,
        text: str,
        start: int,
        done: Step,
        refused: Step,
    ) -> None:
        try:
            call()
        except SwarmError as error:
            if isinstance(error, NotFoundError) or "already exists" in str(error):
                self.outcomes["refused"] += 1
                self._add(name, start, f"{text}: refused", refused)
                return
            self._add(name, start, f"{text}: unknown", done, ended=False)
            raise
        self.outcomes["done"] += 1
        self._add(name, start, text, done)

    def _add(self, name: str, start: int, text: str, step: Step, *, ended: bool = True) -> None:
        end = time.monotonic_ns() if ended else None
        self.calls[name].append(Call(start=start, end=end, text=text, step=step))

    @staticmethod
    def _find(client: Client, name: str) -> str | None:
        filters = control_pb2.ListNetworksRequest.Filters(names=[name])
        answer = client.control.ListNetworks(
            control_pb2.ListNetworksRequest(filters=filters), timeout=CALL_SECONDS
        )
        return next((each.id for each in answer.networks), None)


def write_on(lab: Lab, host: str, history: History, seed: int, stop: threading.Event) -> None:
    """Write through one host. Random pauses leave CPU time for the managers that start."""
    dice = random.Random(seed)
    while not stop.is_set():
        try:
            with lab.client(host) as client:
                node_id = client.info().node_id
                while not stop.wait(dice.choice([0, 0, 0.3])):
                    history.write(client, node_id, dice.choice(NAMES))
        except SwarmError as error:
            history.outcomes["failed"] += 1
            history.failures.add(str(error))
            time.sleep(0.05)


def disturb(lab: Lab, etcd: Etcd, history: History) -> None:
    """Kill each member of etcd and each manager in turn; writes succeed after every step."""

    def await_progress() -> None:
        wanted = history.outcomes["done"] + WRITES
        eventually(lambda: history.outcomes["done"], lambda done: done >= wanted)

    for member, manager in zip(etcd.members, MANAGERS, strict=True):
        member.stop()
        await_progress()
        member.start()
        await_progress()
        lab.kill(manager, manager_only=True)  # its agent starts another one
        await_progress()
        await_managers(lab, "m1", 3)


@pytest.mark.timeout(900)  # on a busy machine a manager takes long to start
def test_no_write_is_lost_or_repeated(hosts: tuple[Lab, Etcd]) -> None:
    """What all clients saw is linearisable."""
    lab, etcd = hosts
    history, stop = History(), threading.Event()
    with ThreadPoolExecutor(2 * len(MANAGERS)) as pool:
        writers = [
            pool.submit(write_on, lab, host, history, seed, stop)
            for seed, host in enumerate(2 * MANAGERS)
        ]
        try:
            disturb(lab, etcd, history)
        finally:
            stop.set()
    for writer in writers:
        writer.result()
    await_managers(lab, "m1", 3)
    with lab.client("m1") as client:
        for name in NAMES:
            start = time.monotonic_ns()
            found = History._find(client, name)
            history._add(
                name, start, f"last read {found}", lambda s, f=found: (s,) if s == f else ()
            )
    print(history.outcomes, *history.failures, sep="\n")  # noqa: T201  # shown if it fails
    for name, calls in history.calls.items():
        check(name, calls, None)


def test_managers_move_to_their_own_disks_and_back_while_clients_write(
    hosts: tuple[Lab, Etcd],
) -> None:
    lab, etcd = hosts
    cluster = Cluster(lab)
    cluster.swarm("m1", "update", "--autolock=true")  # the managers keep their unlock key
    with Writer(lab, MANAGERS, "move").running() as ledger:
        for log in ("raft", etcd.url, "raft"):
            await_writes(ledger, 10)
            cluster.swarm("m2", "update", "--log", log)
    for member in etcd.members:
        member.stop()
    await_managers(lab, "m1", 3)
    for host in MANAGERS:
        check_ledger(lab, host, ledger)
    lab.await_ready("m1", 4)


def test_without_etcd_containers_go_on_and_answers_say_so(hosts: tuple[Lab, Etcd]) -> None:
    lab, etcd = hosts
    cluster = Cluster(lab)
    cluster.network("blue")
    address = cluster.serve("w1", "web", "blue")
    cluster.serve("m2", "client", "blue")
    fetch = (*PROGRAM, "fetch", "--timeout", "5", f"http://{address}:8080")
    for member in etcd.members:
        member.stop()
    for words in (("network", "create", "late"), ("node", "ls")):
        refused = cluster.refused("m1", *words)
        assert "etcd is not responding" in refused
        assert "All networks and containers continue to work" in refused
    assert "hello from" in cluster.swarm("m2", "process", "exec", "client", *fetch)
    for member in etcd.members:
        member.start()
    await_managers(lab, "m1", 3)
    cluster.network("late")
