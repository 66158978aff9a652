"""Faults that break a path to a service, and that the daemon neither notices nor repairs.

Each one lasts until a client has found the service unreachable, and ``swarm doctor`` has named it.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from http.client import HTTPException
from pathlib import Path

from support.waiting import eventually

from endurance import diagnosis, traffic
from endurance.snapshot import Container, Snapshot
from endurance.testbed import SURVIVOR, Testbed
from endurance.workload import PORT, PUBLISHED, SUBNETS
from swarm.errors import DeadlineError, SwarmError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables

SERVICE = "everywhere"
"""No operation replaces its tasks."""
PATIENCE = 120
ATTEMPTS = 3
"""Runs of the doctor. The round's operations, such as a change of the leader, can spoil one."""


class UnnoticedError(Exception):
    """A client or the doctor has not noticed a fault. The arguments are the problems."""


@contextmanager
def filter_in_task(bed: Testbed, host: str) -> Iterator[None]:
    task, attempt = _task_and_client(bed, host)
    with _noticed(bed, attempt, _dropping_new(traffic.netns_of(task), PORT)):
        yield


@contextmanager
def blackhole_in_task(bed: Testbed, host: str) -> Iterator[None]:
    task, attempt = _task_and_client(bed, host)
    with _noticed(bed, attempt, _blackhole(traffic.netns_of(task), SUBNETS["front"])):
        yield


def filter_published_port(bed: Testbed, host: str) -> AbstractContextManager[None]:
    state, port = bed.lab.state, PUBLISHED[SERVICE]
    attempt = partial(traffic.dial_error, state.underlay_netns, state.hosts[host].address, port)
    return _noticed(bed, attempt, _dropping_new(state.netns(host), port))


def _task_and_client(bed: Testbed, host: str) -> tuple[Container, Callable[[], str]]:
    """Return the service's task on a host, and a function that dials it from another container."""

    def look() -> tuple[Container, list[Container]] | None:
        try:
            now = Snapshot(bed, None)
        except (OSError, HTTPException, SwarmError):  # An operation is under way.
            return None
        task = next((each for each in now.backends(SERVICE) if each.host == host), None)
        others = [each for each in now.running_containers() if "front" in each.addresses]
        return task and (task, [each for each in others if each != task])

    task, clients = eventually(look, bool, seconds=PATIENCE)

    def attempt() -> str:
        # An operation may end the client, so each attempt chooses one.
        running = (each for each in clients if each.process.exists())
        client = min(running, key=lambda each: (not each.name.startswith(SERVICE), each.name))
        return traffic.dial_error(traffic.netns_of(client), task.addresses["front"], PORT)

    return task, attempt


@contextmanager
def _noticed(
    bed: Testbed, attempt: Callable[[], str], breakage: AbstractContextManager[None]
) -> Iterator[None]:
    """Apply a breakage. ``attempt`` connects to the service, and returns the error or ""."""
    _await_answer(attempt, "before it begins")
    with breakage:
        if not attempt():
            raise UnnoticedError(f"{SERVICE} still answers")
        _require_diagnosis(bed)
        yield
    _await_answer(attempt, "after its repair")


def _await_answer(attempt: Callable[[], str], when: str) -> None:
    try:
        eventually(attempt, "", seconds=PATIENCE)
    except DeadlineError as error:
        raise UnnoticedError(f"{SERVICE} does not answer {when}: {error}") from None


def _require_diagnosis(bed: Testbed) -> None:
    said = []
    for _ in range(ATTEMPTS):
        try:
            checks = diagnosis.ask_doctor(bed, SURVIVOR)
        except SwarmError as error:
            said.append(str(error))
            continue
        if diagnosis.names(checks, SERVICE):
            return
        said += diagnosis.quoted(checks)
    problem = f"swarm doctor does not name {SERVICE}, which is unreachable"
    raise UnnoticedError(problem, *dict.fromkeys(said))


@contextmanager
def _dropping_new(netns: Path, port: int) -> Iterator[None]:
    """Drop the first packet of each connection to a port, so that open connections survive."""

    def run(commands: str) -> None:
        with in_netns(netns), Nftables() as nft:
            nft.run(commands)

    table = "table inet foreign"
    rule = f"tcp dport {port} tcp flags & (syn | ack) == syn drop"
    run(f"{table} {{ chain mistake {{ type filter hook prerouting priority -300; {rule}; }}; }}")
    try:
        yield
    finally:
        run(f"delete {table}")


@contextmanager
def _blackhole(netns: Path, prefix: str) -> Iterator[None]:
    def run(verb: str) -> None:
        with in_netns(netns):
            command = ["ip", "rule", verb, "priority", "1", "to", prefix, "blackhole"]
            subprocess.run(command, check=True)

    run("add")
    try:
        yield
    finally:
        run("delete")
