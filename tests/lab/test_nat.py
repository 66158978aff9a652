"""Hosts behind NAT. The manager is behind 1:1 NAT without hairpinning, as in some clouds."""

from __future__ import annotations

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.nodes import await_info, await_status, await_traffic, info, task_states

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.fixture(scope="module")
def cluster():
    with clean_lab("nat") as lab:
        lab.build(["m1", "w1", "w2"])
        manager = lab.set_nat("m1", "one-to-one")
        cluster = Cluster(lab)
        said = cluster.attempt("m1", "init", "--advertise-addr", manager.address)
        assert said.returncode == 0, said.stderr
        assert f"assuming 1:1 NAT to {manager.local_address}" in said.stderr
        assert f"{manager.address}:2377" in said.stdout
        cluster.network("blue")
        cluster.serve("m1", "on-m1", "blue")
        cluster.swarm(
            "m1", "service", "create", "--name", "all", "--mode", "global", "--", "sleep", "600"
        )
        yield cluster


def join(cluster, host, *options, role="worker"):
    lab = cluster.lab
    token = lab.tokens("m1")[role]
    return cluster.attempt(host, "join", "--token", token, *options, lab.state.hosts["m1"].address)


def test_join_behind_one_to_one_nat_names_the_address_that_works(cluster):
    host = cluster.lab.set_nat("w1", "one-to-one")
    remedy = f"swarm node set-address --advertise-addr {host.address}"
    assert remedy in join(cluster, "w1").stderr
    assert remedy in await_status(cluster, "w1", "disconnected")

    cluster.swarm("w1", *remedy.split()[1:])
    await_status(cluster, "w1", "ready", host.address)
    node = info(cluster, "w1")
    assert (node.data_path_addr, node.local_data_path_addr) == (host.address, host.local_address)
    cluster.serve("w1", "on-w1", "blue")
    await_traffic(cluster, "m1", "w1")
    wait_until(
        lambda: task_states(cluster, "all").get("w1") == "running",
        seconds=30,
        what="w1 gets no task",
    )


def test_node_behind_other_nat_gets_no_tasks_until_it_can_be_reached(cluster):
    host = cluster.lab.set_nat("w2", "masquerade")
    refused = join(cluster, "w2", role="manager")
    assert refused.returncode == 1
    assert f"Its connections come from {host.address}" in refused.stderr

    said = join(cluster, "w2", "--advertise-addr", host.address).stderr
    assert "behind NAT" in said
    assert "VPN" in said
    assert await_status(cluster, "w2", "disconnected") in said
    cluster.lab.kill("w2")
    cluster.lab.start("w2")
    assert "behind NAT" in await_info(cluster, "w2", lambda node: node.managers).problem
    assert "w2" not in task_states(cluster, "all")

    cluster.lab.set_nat("w2", "one-to-one")
    await_status(cluster, "w2", "ready")
    wait_until(
        lambda: task_states(cluster, "all").get("w2") == "running",
        seconds=30,
        what="w2 gets no task",
    )
