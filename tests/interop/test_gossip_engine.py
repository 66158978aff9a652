"""Our nodes and stock engines have equal gossip tables, whatever happens to either side.

The engines' tables are read from their diagnostic server, ours through the local API. All entries
are compared with their owners, addresses and tunnel addresses.
"""

from __future__ import annotations

import json

import pytest
from support.docker.mixed import Mixed, Row
from support.waiting import eventually

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarmctl.lab.faults import Partition
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.interop, pytest.mark.long]

ALL = ("m1", "w1", "d1", "d2")


def fill(mixed: Mixed, network: str, prefix: str, hosts: tuple[str, ...] = ALL) -> set[str]:
    """Start one container per host; return their names."""
    for host in hosts:
        mixed.idle(host, f"{prefix}-{host}", network)
    return {f"{prefix}-{host}" for host in hosts}


def network_id(mixed: Mixed, network: str) -> str:
    (shown,) = json.loads(mixed.cluster.swarm("m1", "network", "inspect", network))
    return str(shown["Id"])


def side_by_side(rows: dict[str, list[Row]]) -> str:
    """Return the tables of several hosts as text, one column each."""
    keys = sorted({row.key for table in rows.values() for row in table})
    columns = []
    for host, table in rows.items():
        by_key = {row.key: row for row in table}
        shown = [
            f"{row.key[:12]} {row.name or '-':10} {row.address:10} {row.vtep:10} {row.owner}"
            if row
            else ""
            for row in map(by_key.get, keys)
        ]
        width = max(map(len, shown), default=0)
        columns.append([line.ljust(width) for line in (host, *shown)])
    return "\n".join(" | ".join(line).rstrip() for line in zip(*columns, strict=True))


def decryption_failures(mixed: Mixed) -> dict[str, int]:
    """Return how many gossip messages each node could not decrypt so far."""
    failures = {}
    for host in ("m1", "w1"):
        (status,) = json.loads(mixed.cluster.swarm(host, "gossip", "--format", "json"))
        failures[host] = int(status["Counters"].get("refused.undecryptable", 0))
    for host, engine in mixed.engines.items():
        failures[host] = engine.log.read_text(errors="replace").count(
            "No installed keys could decrypt"
        )
    return failures


def datagrams_received(mixed: Mixed, host: str) -> int:
    with mixed.cluster.lab.client(host) as client:
        status = client.local.GossipStatus(local_pb2.GossipStatusRequest(), timeout=10)
    return status.counters["traffic.datagrams_received"]


def test_tables_are_equal_after_churn(mixed: Mixed, network: str) -> None:
    identifier = network_id(mixed, network)
    names = fill(mixed, network, "stay")  # a node without containers leaves the network
    names |= fill(mixed, network, "first")
    mixed.await_equal_tables(identifier, ALL, names)
    for round_ in range(3):
        for host in ALL:
            mixed.remove(host, f"first-{host}" if round_ == 0 else f"churn{round_ - 1}-{host}")
            mixed.idle(host, f"churn{round_}-{host}", network)
    mixed.remove("d1", "churn2-d1")
    mixed.remove("w1", "churn2-w1")
    table = mixed.await_equal_tables(
        identifier, ALL, {f"stay-{host}" for host in ALL} | {"churn2-m1", "churn2-d2"}
    )
    assert table
    print(side_by_side({host: mixed.table(host, identifier) for host in ALL}))  # noqa: T201  # with -s


@pytest.mark.release
def test_tables_are_equal_after_our_daemon_was_killed(mixed: Mixed, network: str) -> None:
    identifier = network_id(mixed, network)
    names = fill(mixed, network, "k") | fill(mixed, network, "short", ("d1", "m1"))
    mixed.await_equal_tables(identifier, ALL, names)
    mixed.cluster.lab.kill("w1")
    mixed.remove("d1", "short-d1")
    mixed.remove("m1", "short-m1")
    mixed.idle("d2", "meanwhile", network)
    mixed.cluster.lab.start("w1")
    wanted = names - {"short-d1", "short-m1"} | {"meanwhile"}
    mixed.await_equal_tables(identifier, ALL, wanted)


@pytest.mark.release
def test_tables_are_equal_after_key_rotations(mixed: Mixed, network: str) -> None:
    identifier = network_id(mixed, network)
    names = fill(mixed, network, "r")
    mixed.await_equal_tables(identifier, ALL, names)
    for round_ in range(2):

        def rotated() -> bool:
            return mixed.cluster.attempt("m1", "rotate-keys").returncode == 0

        wait_until(rotated, seconds=30, what=lambda: "the keys cannot be rotated", pause=1.0)
        names |= fill(mixed, network, f"after{round_}")
        mixed.await_equal_tables(identifier, ALL, names)
    before = decryption_failures(mixed)
    names |= fill(mixed, network, "calm")
    mixed.await_equal_tables(identifier, ALL, names)
    # Several rounds of probes and gossip.
    received = datagrams_received(mixed, "w1")
    eventually(lambda: datagrams_received(mixed, "w1"), lambda now: now >= received + 10)
    assert decryption_failures(mixed) == before
    for host in ("m1", "w1"):
        (status,) = json.loads(mixed.cluster.swarm(host, "gossip", "--format", "json"))
        for cause in ("malformed", "truncated", "replayed", "version", "overflow"):
            assert f"refused.{cause}" not in status["Counters"], "engines send no such messages"
        # A node that has answered late is suspect for a moment.
        eventually(
            lambda host=host: json.loads(mixed.cluster.swarm(host, "gossip", "--format", "json")),
            lambda shown: (
                {each["State"] for each in shown[0]["Members"]} <= {"alive", "dead", "left"}
            ),
        )


@pytest.mark.release
def test_an_engine_that_missed_rotations_can_follow(mixed: Mixed, network: str) -> None:
    """It can only replace one key at a time, so the leader repeats the steps."""
    identifier = network_id(mixed, network)
    lab = mixed.cluster.lab
    one, others = ("d2",), ("m1", "w1", "d1")
    lab.set_faults([Partition(sources=one, targets=others), Partition(sources=others, targets=one)])
    try:
        for _ in range(2):
            wait_until(
                lambda: mixed.cluster.attempt("m1", "rotate-keys").returncode == 0,
                seconds=30,
                what=lambda: "the keys cannot be rotated",
                pause=1.0,
            )
        # Otherwise its session may survive, and TCP deliver every rotation after all.
        mixed.await_state("d2", types_pb2.NODE_STATE_DOWN)
    finally:
        lab.set_faults([])
    # The engine's pause between attempts to reconnect counts against its 20 s for an attachment.
    mixed.await_state("d2", types_pb2.NODE_STATE_READY)
    names = fill(mixed, network, "missed")
    mixed.await_equal_tables(identifier, ALL, names)
