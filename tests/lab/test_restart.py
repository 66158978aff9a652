"""Tests queries while the daemon is down, and calls while it is still restoring its networks."""

from __future__ import annotations

import signal

import dns.message
import dns.query
import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.waiting import eventually

from agent.networks.files import NetworkFiles
from swarm.api.overswarm.v1 import local_pb2
from swarm.linux.netns import in_netns
from swarmctl.lab import processes

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.fixture(scope="module")
def cluster():
    """The container ``box`` on w1, on the network ``blue``."""
    with clean_lab("first") as lab:
        lab.up(managers=1, workers=1)
        cluster = Cluster(lab)
        cluster.network("blue")
        cluster.swarm(
            "w1", "process", "run", "-d", "--name", "box", "--network", "blue", "--", "sleep", "600"
        )
        yield cluster


def test_names_resolve_between_two_daemons(cluster):
    """Each query is sent once, so none may be refused or lost."""
    lab, run_dir = cluster.lab, cluster.lab.state.run_dir("w1")
    (box,) = NetworkFiles(run_dir, tidy=False).attachments()
    cluster.swarm(
        "m1", "process", "run", "-d", "--name", "far", "--network", "blue", "--", "sleep", "600"
    )
    idle = ("--name", "idle", "--replicas", "0", "--network", "blue", "--", "sleep", "600")
    cluster.swarm("m1", "service", "create", *idle)

    def answers(send=dns.query.udp):
        with in_netns(box.netns):
            queries = (dns.message.make_query(name, "A") for name in ("box", "far", "idle"))
            replies = [send(query, "127.0.0.11", timeout=60) for query in queries]
        return [str(each[0]) for reply in replies for each in reply.answer]

    def keepers():
        return processes.find_module(lab.state, "w1", "agent.keeper_main")

    eventually(lambda: len(answers()), 3)
    known = answers()
    for number in (signal.SIGTERM, signal.SIGKILL):
        eventually(lambda: len(keepers()), 1)
        (keeper,) = keepers()
        stopped = lab.kill("w1", number=number)
        eventually(lambda pids=stopped: any(map(processes.start_time, pids)), False)
        assert answers() == answers(dns.query.tcp) == known
        lab.start("w1")
        eventually(lambda pid=keeper: processes.start_time(pid), 0)
        assert answers() == answers(dns.query.tcp) == known
    cluster.remove("m1", "far")


def test_the_first_call_after_a_restart_knows_the_networks(cluster):
    lab = cluster.lab

    def first_call(name, **fields):
        request = getattr(local_pb2, f"{name}Request")(**fields)
        lab.kill("w1")
        lab.start("w1")
        with lab.client("w1") as client:
            return getattr(client.local, name)(request, timeout=60)

    (box,) = first_call("ListContainers").containers
    assert [each.network_name for each in box.endpoints] == ["blue"]
    assert "blue" in [each.network_name for each in first_call("ListEndpoints").local]
    networks = first_call("ListLocalNetworks").networks
    assert "blue" in [each.network.spec.annotations.name for each in networks]
    first_call("DisconnectNetwork", container="box", network="blue")
    blue = local_pb2.EndpointSettings(network="blue")
    assert first_call("ConnectNetwork", container="box", network=blue).endpoint.addresses
