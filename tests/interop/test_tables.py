"""The gossip tables of Docker engines and our agents stay equal through changes and failures."""

from __future__ import annotations

import json
import signal
from itertools import pairwise

import pytest
from support.docker.mixed import GOSSIP_SECONDS, Mixed

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.interop, pytest.mark.long]

EVERY = ("w1", "d1", "d2")


def network_id(mixed: Mixed, name: str) -> str:
    """The id of a network."""
    return str(json.loads(mixed.cluster.swarm("m1", "network", "inspect", name))[0]["Id"])


def fill(mixed: Mixed, network: str) -> set[str]:
    """One container on each host."""
    names = set()
    for host in EVERY:
        mixed.idle(host, f"row-{host}", network)
        names.add(f"row-{host}")
    return names


def test_tables_are_equal_and_lose_what_goes(mixed: Mixed, network: str) -> None:
    """Key, name, address, MAC, tunnel and owner agree on all hosts after adding and removing."""
    names = fill(mixed, network)
    identifier = network_id(mixed, network)
    # One balancer address for each engine's part of the network; ours needs none.
    rows = mixed.await_equal_tables(identifier, EVERY, names, count=5)
    assert {row.vtep for row in rows} == {
        mixed.cluster.lab.state.require(host).address for host in EVERY
    }
    for row in rows:
        assert row.mac == "02:42:" + ":".join(f"{int(part):02x}" for part in row.address.split("."))
    mixed.remove("d1", "row-d1")
    mixed.idle("w1", "row-new", network)
    mixed.remove("w1", "row-w1")
    # d1 has left the network with its last container, so it has no table any more.
    mixed.await_equal_tables(identifier, ("w1", "d2"), {"row-d2", "row-new"}, count=3)


def test_everybody_knows_every_member(mixed: Mixed) -> None:
    """Engines list our nodes as gossip members at their own addresses, and we list the engines."""
    hosts = ("m1", "w1", "d1", "d2")
    expected = {mixed.cluster.lab.state.require(host).address for host in hosts}
    seen: dict[str, set[str]] = {}

    def all_known() -> bool:
        for host in ("d1", "d2"):
            lines = mixed.diagnose(host, "clusterpeers").splitlines()
            seen[host] = {line.split()[-1] for line in lines if "->" in line}
        for host in ("m1", "w1"):
            status = json.loads(mixed.cluster.swarm(host, "gossip", "--format", "json"))[0]
            members = [each for each in status["Members"] if each["State"] == "alive"]
            seen[host] = {each["Address"].rpartition(":")[0] for each in members}
        return all(known == expected for known in seen.values())

    wait_until(all_known, seconds=GOSSIP_SECONDS, what=lambda: f"not everybody is known: {seen}")


@pytest.mark.release
def test_rows_of_a_killed_engine_go(mixed: Mixed, network: str) -> None:
    """A killed engine's names disappear everywhere; the tables converge after it returns."""
    names = fill(mixed, network) | {"row-m1"}
    mixed.idle("m1", "row-m1", network)
    identifier = network_id(mixed, network)
    mixed.await_equal_tables(identifier, ("m1", *EVERY), names)
    mixed["d2"].stop(signal.SIGKILL)
    try:
        wait_until(
            lambda: (
                not mixed.resolves("w1", "row-w1", "row-d2")
                and not mixed.resolves("d1", "row-d1", "row-d2")
            ),
            seconds=GOSSIP_SECONDS,
            what=lambda: "the dead engine's name is still answered",
        )
        assert mixed.pings("w1", "row-w1", "row-d1"), "the others are not disturbed"
        mixed.await_equal_tables(identifier, ("m1", "w1", "d1"), names - {"row-d2"})
        mixed.idle("w1", "meanwhile", network)
    finally:
        mixed["d2"].start()
    mixed["d2"].docker("start", "row-d2")
    mixed.idle("d2", "after-all", network)
    mixed.await_equal_tables(identifier, ("m1", *EVERY), names | {"meanwhile", "after-all"})
    for host in ("w1", "d1"):
        mixed.eventually_pings(host, f"row-{host}", "row-d2")


@pytest.mark.release
def test_rows_of_our_killed_agent_go_and_come_back(mixed: Mixed, network: str) -> None:
    """Engines drop the names of our killed agent, and restore them when it returns."""
    names = fill(mixed, network)
    identifier = network_id(mixed, network)
    mixed.await_equal_tables(identifier, EVERY, names)
    mixed.cluster.lab.kill("w1")
    try:
        wait_until(
            lambda: "row-w1" not in {row.name for row in mixed.engine_table("d1", identifier)},
            seconds=GOSSIP_SECONDS,
            what=lambda: "the dead agent's rows stay on the engine",
        )
    finally:
        mixed.cluster.lab.start("w1")
    mixed.await_equal_tables(identifier, EVERY, names)
    for host in ("d1", "d2"):
        mixed.eventually_pings(host, f"row-{host}", "row-w1")


def test_keys_rotate_under_traffic(mixed: Mixed, network: str) -> None:
    """Engines and agents follow two key rotations without decryption errors or delayed rows.

    The period is longer than anybody's longest pause between two sessions: an engine that misses a
    generation is mute until the next.
    """
    names = fill(mixed, network)
    identifier = network_id(mixed, network)
    lab = mixed.cluster.lab
    path = lab.state.state_dir("m1") / "manager.json"
    before = path.read_text()
    logged = {host: len(mixed[host].log.read_text()) for host in ("d1", "d2")}
    earlier = len(generations(mixed, "w1"))
    lab.kill("m1")
    path.write_text(json.dumps({**json.loads(before), "key_rotation_ns": 12_000_000_000}))
    lab.start("m1")
    try:
        lab.await_ready("m1", 4)
        for number in range(2):
            # Until its new session, w1 may miss a generation. Its first change is the starting
            # point.
            wait_until(
                lambda count=earlier + number + 2: len(generations(mixed, "w1")) >= count,
                seconds=60,
                what=lambda: "the keys do not rotate",
            )
            name = f"key-{number}"
            mixed.idle("d1" if number % 2 else "w1", name, network)
            names.add(name)
            mixed.await_equal_tables(identifier, EVERY, names)
        sets = generations(mixed, "w1")[earlier:]
        assert len(sets) >= 3
        for older, newer in pairwise(sets):
            assert newer[:2] == older[1:], "each rotation replaces one key of three"
    finally:
        lab.kill("m1")
        path.write_text(before)
        lab.start("m1")
        lab.await_ready("m1", 4)
    mixed.await_equal_tables(identifier, EVERY, names)
    for host in ("d1", "d2"):
        log = mixed[host].log.read_text()[logged[host] :]
        undecrypted = [
            line for line in log.splitlines() if "No installed keys could decrypt" in line
        ]
        assert undecrypted == []


def generations(mixed: Mixed, host: str) -> list[list[str]]:
    """Return the key sets that our daemon has logged since its last start, in order."""
    lines = mixed.cluster.lab.state.log(host).read_text().splitlines()
    told = [json.loads(line) for line in lines if '"gossip.' in line]
    last = max(i for i, each in enumerate(told) if each["event"] == "gossip.started")
    named = {"gossip.started", "gossip.keys.changed"}
    return [each["keys"] for each in told[last:] if each["event"] in named]
