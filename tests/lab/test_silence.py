"""Containers and their traffic survive an agent outage that outlasts the failure timeout."""

from __future__ import annotations

import shlex

import pytest
from support.lab.cluster import PROGRAM, Cluster
from support.waiting import eventually

from swarm.api.overswarm.v1 import local_pb2

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(300), pytest.mark.release]

SECONDS = 110
"""More than until gossip gives the host up (17) and a minute after that."""


def test_traffic_goes_on_while_an_agent_is_dead(cluster: Cluster) -> None:
    """The unlisted container still answers every datagram, directly and by virtual address."""
    lab = cluster.lab
    cluster.network("silence")
    cluster.swarm(
        "w1", "process", "run", "-d", "--name", "echo", "--network", "silence",
        "--", *PROGRAM, "echo", "9001",
    )  # fmt: skip
    address = cluster.address("w1", "echo")
    placed = ("--network", "silence", "--constraint", "node.hostname==w1")
    cluster.swarm(
        "m1", "service", "create", "--name", "only", *placed, "--", *PROGRAM, "echo", "9001"
    )
    cluster.swarm(
        "w2", "process", "run", "-d", "--name", "client", "--network", "silence",
        "--", "sleep", "600",
    )  # fmt: skip
    for target in (address, "only"):
        probe = ("process", "exec", "client", *PROGRAM, "probe", target, "9001")
        eventually(lambda words=probe: cluster.attempt("w2", *words).returncode, 0)
    lab.kill("w1")
    try:
        measure = shlex.join((*PROGRAM, "measure-loss"))
        both = "".join(f'echo "$({measure} {to} 9001 {SECONDS})" & ' for to in (address, "only"))
        told = lab.run(
            "w2", "swarm", "process", "exec", "client", "sh", "-c", f"{both}wait",
            timeout=SECONDS + 60,
        )  # fmt: skip
        resolved = cluster.attempt("w2", "process", "exec", "client", *PROGRAM, "resolve", "echo")
        with lab.client("w2") as client:
            shown = client.local.ListEndpoints(local_pb2.ListEndpointsRequest(), timeout=10)
    finally:
        lab.start("w1")
    direct, balanced = (tuple(map(int, line.split())) for line in told.stdout.splitlines())
    for sent, answered in (direct, balanced):
        assert sent == answered > SECONDS
    assert address in resolved.stdout
    assert address not in {each.address.split("/")[0] for each in shown.remote}
    lab.await_ready("m1", 3)
    cluster.swarm("m1", "service", "rm", "only")
    cluster.remove("w1", "echo")
    cluster.remove("w2", "client")
    cluster.remove_network("silence")
