"""Kills, pauses, partitions, adds and removes real managers under a continuous write load.

One lab for all: five hosts for managers, of which three manage between the tests, and a worker.
"""

from __future__ import annotations

import contextlib
import json
import re
import signal
import time
from collections.abc import Iterator
from functools import partial
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.majority import (
    MANAGERS,
    SPARE,
    as_formed,
    await_lock,
    await_managers,
    await_managers_anywhere,
    await_writes,
    form,
    leader_of,
    node_id,
    others,
)
from support.lab.stalls import delayed_syncs, suspended
from support.lab.writer import Writer, check
from support.waiting import eventually

from swarm.errors import SwarmError
from swarm.identity.keystore import KeyStore, LockedError
from swarm.linux.netns import in_netns
from swarmctl.lab import processes
from swarmctl.lab.cluster import Lab
from swarmctl.lab.faults import Partition
from swarmctl.lab.processes import METRICS_PORT, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Lab]:
    """A lab for all; nothing stays after it."""
    with clean_lab("mgr") as lab:
        form(lab)
        yield lab


@pytest.fixture
def managers(hosts: Lab) -> Cluster:
    """Three managers, a worker, and two hosts that belong to nobody."""
    return as_formed(hosts)


def test_every_manager_answers_every_command(managers: Cluster) -> None:
    """A network made through each of them is seen through all at once; the table says who leads."""
    for host in MANAGERS:
        managers.swarm(host, "network", "create", f"via-{host}")
        for other in MANAGERS:
            assert f"via-{host}" in managers.swarm(other, "network", "ls")
    rows = [
        json.loads(line)
        for line in managers.swarm("m3", "node", "ls", "--format", "json").splitlines()
    ]
    shown = sorted(row["ManagerStatus"] for row in rows if row["ManagerStatus"])
    assert shown == ["Leader", "Reachable", "Reachable"]
    for host in MANAGERS:
        managers.swarm("m1", "network", "rm", f"via-{host}")


@pytest.mark.release
def test_one_to_three_to_five_to_three_managers_under_load(managers: Cluster) -> None:
    """Managers join, are demoted, leave and are promoted while a writer and attachments go on."""
    lab = managers.lab
    managers.network("load")
    for host in ("m2", "m3"):
        managers.swarm(host, "leave")
    await_managers(lab, "m1", 1)
    with Writer(lab, ["m1", "m2", "m3"], "grow").running() as ledger:
        token = lab.tokens("m1")["manager"]
        for host in ("m2", "m3"):
            lab.join(host, lab.state.require("m1").address, token)
        await_managers(lab, "m1", 3)
        for host in SPARE:
            lab.join(host, lab.state.require("m2").address, token)
        await_managers(lab, "m1", 5)
        first = managers.serve("w1", "before", "load")
        leader = node_id(managers, leader_of(lab, "m1"))
        await_writes(ledger, 3)
        managers.swarm("m3", "node", "demote", leader)
        await_managers_anywhere(managers, 4)
        await_writes(ledger, 3)
        managers.swarm("m5", "leave")
        second = managers.serve("w1", "after", "load")
        await_managers_anywhere(managers, 3)
    assert first != second
    managers.remove("w1", "before", "after")
    # Back to m1, m2, m3.
    answering = next(
        h for h in (*MANAGERS, "m4") if managers.attempt(h, "node", "ls").returncode == 0
    )
    for host in MANAGERS:
        managers.swarm(answering, "node", "promote", node_id(managers, host))
    if answering == "m4":
        await_managers(lab, answering, 4)
        answering = "m1"
    await_managers_anywhere(managers, 4)
    managers.swarm("m4", "leave")
    await_managers(lab, answering, 3)
    check(lab, "m1", ledger)
    assert len(ledger.times) > 20
    # Only who asks one that does not manage (yet, any more) hears of it; nobody else meets an
    # error.
    demoted = ("not a swarm manager", "is not answering", "this process is stopping")
    assert all(any(word in each for word in demoted) for each in ledger.failures), ledger.failures


def test_kill_nine_of_the_leader_loses_nothing(managers: Cluster) -> None:
    """The others go on; what was acknowledged is there, also on the one that comes back."""
    lab = managers.lab
    leader = leader_of(lab, "m1")
    rest = others(leader)
    with Writer(lab, rest, "kill").running() as ledger:
        await_writes(ledger, 10)
        lab.kill(leader)
        await_writes(ledger, 10)
    lab.start(leader)
    await_managers(lab, rest[0], 3)
    for host in MANAGERS:
        check(lab, host, ledger)
    # The calls wait for the new leader instead of failing.
    assert ledger.failures == []


def test_kill_nine_of_all_managers_loses_nothing(managers: Cluster) -> None:
    """As after a power cut of the whole room."""
    lab = managers.lab
    with Writer(lab, MANAGERS, "room").running() as ledger:
        await_writes(ledger, 20)
        found = [
            pid for host in MANAGERS for pid in processes.find_module(lab.state, host, "agent")
        ]
        found += [
            pid for host in MANAGERS for pid in processes.find_module(lab.state, host, "manager")
        ]
        processes.send_signal(found, 9)
        wait_until(
            lambda: not any(map(processes.start_time, found)),
            seconds=10,
            what=lambda: "processes stay",
        )
    for host in MANAGERS:
        lab.start(host)
    await_managers(lab, "m1", 3)
    for host in MANAGERS:
        check(lab, host, ledger)


def test_a_paused_leader_is_replaced_and_follows_when_it_wakes(managers: Cluster) -> None:
    """A leader that is suspended through an election cannot undo the others' writes."""
    lab = managers.lab
    leader = leader_of(lab, "m1")
    rest = others(leader)
    with Writer(lab, rest, "pause").running() as ledger:
        await_writes(ledger, 10)
        lab.pause(leader)
        await_writes(ledger, 10)
        assert leader_of(lab, rest[0]) != leader
        lab.resume(leader)
        await_managers(lab, leader, 3)
    assert leader_of(lab, leader) != leader
    for host in MANAGERS:
        check(lab, host, ledger)


@pytest.mark.release
def test_the_doctor_and_a_metric_name_what_is_stalled(managers: Cluster) -> None:
    """The leader's disk hangs, and later its manager process. Writes go on, even through it."""
    lab = managers.lab
    leader = leader_of(lab, "m1")
    healthy, third = others(leader)
    third_id = node_id(managers, third)  # a host that has joined again is listed twice
    pids = lab.kill(leader, number=0, manager_only=True)

    def scrape() -> str:
        """Return the leader's metrics, or nothing while its new daemon does not serve them yet."""
        url = f"http://{lab.state.require(leader).address}:{METRICS_PORT}"
        with (
            contextlib.suppress(URLError),
            in_netns(lab.state.netns(leader)),
            urlopen(url, timeout=30) as answer,
        ):
            return answer.read().decode()
        return ""

    def assert_named(part: str, text: str) -> None:
        def is_named(doctor) -> bool:
            return text in " ".join(doctor.stdout.split())

        # A node whose manager hangs can miss the short deadline of one query.
        for host in (healthy, leader):
            doctor = eventually(partial(lab.run, host, "swarm", "doctor"), is_named)
            assert doctor.returncode == 1
        assert re.search(rf'stalled_seconds{{part="{part}"}} [1-9]', eventually(scrape, bool))

    with delayed_syncs(pids):
        with Writer(lab, [leader], "stall").running() as ledger:
            await_writes(ledger, 10)
        assert leader_of(lab, leader) != leader
        assert_named("disk", "its disk does not complete a write")
        assert "quorum" in lab.run(healthy, "swarm", "node", "demote", third_id).stderr
    await_managers(lab, leader, 3)
    with suspended(pids):
        assert_named("manager", "its manager process does not answer")
    await_managers(lab, leader, 3)
    for host in MANAGERS:
        check(lab, host, ledger)


def test_a_leader_in_the_minority_stops_acknowledging(managers: Cluster) -> None:
    """An isolated manager reports no leader, the others continue, and the log does not fork."""
    lab = managers.lab
    leader = leader_of(lab, "m1")
    rest = others(leader)
    with (
        Writer(lab, rest, "major").running() as ledger,
        Writer(lab, [leader], "minor").running() as cut_off,
    ):
        await_writes(cut_off, 5)
        lab.set_faults(
            [Partition(sources=(leader,), targets=rest), Partition(sources=rest, targets=(leader,))]
        )
        broken = time.monotonic()
        try:
            text = managers.refused(leader, "network", "create", "minority")
            assert "does not have a leader" in text
            await_writes(ledger, 10)
        finally:
            healed = time.monotonic()
            lab.set_faults([])
        await_managers(lab, leader, 3)
        await_writes(cut_off, 5)
    # A write whose answer was on its way at the cut is acknowledged, none after that.
    assert sum(broken < at < healed for at in cut_off.times) <= 1
    for host in MANAGERS:
        check(lab, host, ledger)
        check(lab, host, cut_off)
    assert "minority" not in managers.swarm(leader, "network", "ls")


@pytest.mark.release
@pytest.mark.parametrize("deaf", [True, False], ids=["hears-nobody", "is-heard-by-nobody"])
def test_a_leader_that_is_cut_off_one_way_is_replaced(managers: Cluster, deaf: bool) -> None:
    """Only its frames pass, or only theirs: it steps down, or is not waited for."""
    lab = managers.lab
    leader = leader_of(lab, "m1")
    rest = others(leader)
    with Writer(lab, rest, "oneway").running() as ledger:
        one, other = (rest, (leader,)) if deaf else ((leader,), rest)
        lab.set_faults([Partition(sources=one, targets=other)])
        try:
            await_writes(ledger, 10)
            assert leader_of(lab, rest[0]) in rest
        finally:
            lab.set_faults([])
        await_managers(lab, leader, 3)
    for host in MANAGERS:
        check(lab, host, ledger)


@pytest.mark.release
def test_a_bridge_node_keeps_the_swarm_going(managers: Cluster) -> None:
    """Two managers cannot see each other, the third sees both: writes go on, leadership settles."""
    lab = managers.lab
    leader = leader_of(lab, "m1")
    bridge, cut = others(leader)
    leaders, since, written = [], 0.0, 0

    def has_settled() -> bool:
        """One manager has led for 40 writes, and for two of the longest election timeouts."""
        nonlocal since, written
        ledger.burst()
        found = ""
        with contextlib.suppress(SwarmError, StopIteration):  # a stall has caused an election
            found = leader_of(lab, bridge)
        if not found or leaders[-1:] != [found]:
            leaders.append(found)
            since, written = time.monotonic(), len(ledger.times)
        return time.monotonic() - since > 4 and len(ledger.times) >= written + 40

    lab.set_faults(
        [Partition(sources=(leader,), targets=(cut,)), Partition(sources=(cut,), targets=(leader,))]
    )
    try:
        with Writer(lab, [bridge], "bridge").running() as ledger:
            await_writes(ledger, 20)
            wait_until(has_settled, seconds=90, what=lambda: f"the leaders were {leaders}")
    finally:
        lab.set_faults([])
    await_managers(lab, bridge, 3)
    for host in MANAGERS:
        check(lab, host, ledger)


def demote_and_promote_unnoticed(managers: Cluster) -> None:
    """Demote m3 and promote it again while its agent is stopped."""
    lab = managers.lab
    node, agent = node_id(managers, "m3"), processes.find_module(lab.state, "m3", "agent")
    processes.send_signal(agent, signal.SIGSTOP)
    try:
        managers.swarm("m1", "node", "demote", node)
        await_managers(lab, "m1", 2)
        managers.swarm("m1", "node", "promote", node)
    finally:
        processes.send_signal(agent, signal.SIGCONT)


@pytest.mark.release
def test_a_manager_that_missed_its_demotion_returns_when_promoted(managers: Cluster) -> None:
    """It never gets a worker's certificate, which would make it delete its log."""
    demote_and_promote_unnoticed(managers)
    await_managers(managers.lab, "m1", 3)


@pytest.mark.release
def test_a_locked_manager_that_missed_its_demotion_needs_no_unlock_key() -> None:
    """Like any promoted worker, it gets the key from the other managers."""
    with clean_lab("back") as lab:
        lab.up(managers=3, workers=0)
        cluster = Cluster(lab)
        cluster.swarm("m1", "update", "--autolock=true")
        await_lock(lab, "m3", locked=True)
        demote_and_promote_unnoticed(cluster)
        await_managers(lab, "m1", 3)
        with pytest.raises(LockedError):
            KeyStore(lab.state.state_dir("m3") / "certificates").load()
