"""The main job, step by step, on real daemons in namespaces."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest
from support.lab.cluster import PROGRAM, Cluster, await_listener
from support.waiting import eventually

from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab


def test_three_nodes_are_ready(cluster: Cluster) -> None:
    """After init and two joins the manager lists three Ready nodes, itself the leader."""
    cluster.lab.await_ready("m1", 3)  # an earlier test may have killed a node
    rows = [
        json.loads(line)
        for line in cluster.swarm("m1", "node", "ls", "--format", "json").splitlines()
    ]
    assert [(row["Hostname"], row["Status"], row["ManagerStatus"]) for row in rows] == [
        ("m1", "Ready", "Leader"),
        ("w1", "Ready", ""),
        ("w2", "Ready", ""),
    ]
    assert [row["Self"] for row in rows] == [True, False, False]
    table = cluster.swarm("m1", "node", "ls").splitlines()
    assert table[0].split("   ")[0] == "ID"
    assert " * " in table[1]


def test_network_is_created_listed_inspected_removed(cluster: Cluster) -> None:
    """A network has an id, a subnet of the default pool, a VNI, and goes when asked to."""
    identifier = cluster.network("net-a", "--label", "tier=front")
    assert len(identifier) == 25
    listed = cluster.swarm(
        "m1", "network", "ls", "--filter", "label=tier=front", "--no-trunc", "-q"
    )
    assert listed.strip() == identifier
    (shown,) = json.loads(cluster.swarm("m1", "network", "inspect", "net-a"))
    assert shown["Attachable"] is True
    assert shown["Driver"] == "overlay"
    assert shown["Scope"] == "swarm"
    config = shown["IPAM"]["Config"][0]
    assert config["Subnet"].startswith("10.0.")
    assert config["Subnet"].endswith(".0/24")
    assert config["Gateway"] == config["Subnet"].replace(".0/24", ".1")
    assert int(shown["Options"]["com.docker.network.driver.overlay.vxlanid_list"]) > 4096
    cluster.remove_network("net-a")
    assert "net-a" not in cluster.swarm("m1", "network", "ls")


def test_a_page_crosses_hosts_by_name_over_vxlan(cluster: Cluster) -> None:
    """A server on w1 is found by name and fetched from w2; both VXLAN devices count the packets."""
    cluster.network("net-b")
    address = cluster.serve("w1", "web-b", "net-b")
    page = cluster.eventually_fetches("w2", "net-b", "http://web-b:8080/")
    assert page.startswith("hello from ")
    # The client's own address reaches the server: it is the one after the manager gave web-b its.
    assert page.split()[-1].rsplit(".", 1)[0] == address.rsplit(".", 1)[0]
    cluster.swarm(
        "w2", "process", "run", "-d", "--name", "idle-b", "--network", "net-b", "--", "sleep", "60"
    )
    for host in ("w1", "w2"):
        with cluster.lab.client(host) as client:
            from swarm.api.overswarm.v1 import local_pb2

            networks = client.local.ListLocalNetworks(local_pb2.ListLocalNetworksRequest()).networks
            request = local_pb2.ListLocalNetworksRequest(without_statistics=True)
            plain = client.local.ListLocalNetworks(request).networks
        assert {each.network.spec.annotations.name: each.mtu for each in plain}["net-b"] == 0
        (found,) = [each for each in networks if each.network.spec.annotations.name == "net-b"]
        if host == "w1":
            assert found.rx_packets > 0
            assert found.tx_packets > 0
    cluster.remove("w1", "web-b")
    cluster.remove("w2", "idle-b")
    cluster.remove_network("net-b")


def test_full_size_packets_cross_hosts(cluster: Cluster) -> None:
    """A megabyte crosses in full-size segments: the container's MTU fits the path."""
    cluster.network("net-c")
    cluster.swarm(
        "w1", "process", "run", "-d", "--name", "give-c", "--network", "net-c",
        "--", *PROGRAM, "send", "9000", "--seconds", "0.3", "--rate", "10000000",
    )  # fmt: skip
    address = cluster.address("w1", "give-c")
    await_listener(cluster.process_directory("w1", "give-c"), 9000)
    cluster.start_client("w2", "take-c", "net-c", address)
    mtu = cluster.swarm("w1", "process", "exec", "give-c", "cat", "/sys/class/net/eth0/mtu")
    assert int(mtu) == 1450
    received = cluster.swarm(
        "w2", "process", "exec", "take-c", *PROGRAM, "receive", address, "9000"
    )
    eventually(
        lambda: cluster.swarm("w1", "process", "logs", "give-c").split(), received.split()[:2]
    )
    cluster.remove("w1", "give-c")
    cluster.remove("w2", "take-c")
    cluster.remove_network("net-c")


def test_closed_network_refuses_a_standalone_container(cluster: Cluster) -> None:
    """Without --attachable a container is refused with the reason, and nothing of it stays."""
    cluster.swarm("m1", "network", "create", "closed-d")
    for host in ("m1", "w1"):
        run = (
            "process", "run", "--rm", "--name", "refused-d", "--network", "closed-d",
            "--", "true",
        )  # fmt: skip
        assert "attach" in cluster.refused(host, *run, status=125)
        assert "refused-d" not in cluster.swarm(host, "process", "ps", "-a")
    cluster.remove_network("closed-d")


def test_networks_are_apart_and_a_container_may_be_on_two(cluster: Cluster) -> None:
    """Neither name nor address of another network works; a container on both reaches both."""
    cluster.network("net-e")
    cluster.network("net-f")
    cluster.serve("w1", "web-e", "net-e")
    address = cluster.serve("w2", "web-f", "net-f")
    cluster.eventually_fetches("w1", "net-f", "http://web-f:8080/")
    for target in ("web-f", address):
        assert cluster.fetch("w1", "net-e", f"http://{target}:8080/", timeout=1).returncode == 1
    cluster.swarm(
        "w1", "process", "run", "-d", "--name", "both", "--network", "net-e", "--network", "net-f",
        "--", "sleep", "100",
    )  # fmt: skip
    for target in ("web-e", "web-f"):
        page = cluster.eventually_executes(
            "w1", "both", *PROGRAM, "fetch", f"http://{target}:8080/"
        )
        assert page.startswith("hello from")
    links = cluster.swarm("w1", "process", "exec", "both", "ls", "/sys/class/net").split()
    assert {"eth0", "eth1", "lo"} <= set(links)
    cluster.remove("w1", "web-e", "both")
    cluster.remove("w2", "web-f")
    cluster.remove_network("net-e", "net-f")


def test_networks_come_and_go_while_a_container_runs(cluster: Cluster) -> None:
    """Connect and disconnect work on a running container."""
    cluster.network("net-g")
    cluster.network("net-h")
    cluster.serve("w1", "web-g", "net-g")
    cluster.swarm("w1", "network", "connect", "--alias", "late", "net-h", "web-g")
    cluster.eventually_fetches("w2", "net-h", "http://late:8080/")
    cluster.swarm("w1", "network", "disconnect", "net-h", "web-g")
    assert cluster.fetch("w2", "net-h", "http://late:8080/", timeout=1).returncode == 1
    cluster.remove("w1", "web-g")
    cluster.remove_network("net-g", "net-h")


def test_a_requested_address_is_given_or_refused(cluster: Cluster) -> None:
    """--ip gives exactly that address, once."""
    cluster.network("net-i", "--subnet", "172.30.9.0/24")
    cluster.swarm(
        "w1", "process", "run", "-d", "--name", "fixed", "--network", "net-i", "--ip",
        "172.30.9.77",
        "--", "sleep", "100",
    )  # fmt: skip
    assert cluster.address("w1", "fixed") == "172.30.9.77"
    error = cluster.refused(
        "w2", "process", "run", "--network", "net-i", "--ip", "172.30.9.77",
        "--", "true", status=125,
    )  # fmt: skip
    assert "172.30.9.77" in error
    error = cluster.refused(
        "w2", "process", "run", "--network", "net-i", "--ip", "10.9.9.9", "--", "true", status=125
    )
    assert "10.9.9.9" in error
    cluster.remove("w1", "fixed")
    cluster.remove_network("net-i")


def test_foreign_namespaces_are_attached_and_detached(cluster: Cluster) -> None:
    """A namespace made by somebody else joins a network by its process and leaves it again."""
    cluster.network("net-j")
    cluster.serve("w2", "web-j", "net-j")
    argv, environment = cluster.lab.argv("w1", ("unshare", "--net", "sleep", "100"))
    with subprocess.Popen(argv, env=environment) as foreign:
        try:
            pid = str(foreign.pid)
            own = cluster.lab.state.netns("w1").stat().st_ino
            path = f"/proc/{pid}/ns/net"

            def separate() -> bool:
                return Path(path).stat().st_ino not in {
                    own,
                    Path("/proc/self/ns/net").stat().st_ino,
                }

            wait_until(separate, seconds=10, what=lambda: "unshare does not happen")
            endpoint = cluster.swarm(
                "w1", "process", "attach", "--pid", pid, "--network", "net-j", "--name", "guest"
            ).strip()
            assert len(endpoint) == 64
            listed = [
                json.loads(line)
                for line in cluster.swarm(
                    "w1", "endpoints", "net-j", "--format", "json"
                ).splitlines()
            ]
            assert "guest" in {row["Name"] for row in listed}
            url = f"http://{cluster.address('w2', 'web-j')}:8080/"
            eventually(
                lambda: cluster.lab.run("w1", "nsenter", f"--net={path}", *PROGRAM, "fetch", url),
                lambda result: result.stdout.startswith("hello from"),
            )
            cluster.swarm("w1", "process", "detach", "guest")
            left = cluster.swarm("w1", "endpoints", "--format", "{{.Name}}").split()
            assert "guest" not in left
        finally:
            foreign.kill()
    cluster.remove("w2", "web-j")
    cluster.remove_network("net-j")


def test_agent_killed_during_a_transfer(cluster: Cluster) -> None:
    """SIGKILL to the agent, then a restart: every byte of a running transfer arrives, in order."""
    cluster.network("net-k")
    cluster.swarm(
        "w1", "process", "run", "-d", "--name", "give-k", "--network", "net-k",
        "--", *PROGRAM, "send", "9000", "--seconds", "4", "--rate", "10000000",
    )  # fmt: skip
    address = cluster.address("w1", "give-k")
    sender = cluster.process_directory("w1", "give-k")
    await_listener(sender, 9000)
    cluster.start_client("w2", "take-k", "net-k", address)
    argv, environment = cluster.lab.argv(
        "w2", ("swarm", "process", "exec", "take-k", *PROGRAM, "receive", address, "9000")
    )
    established = re.compile(rf":{9000:04X} \w+:\w+ 01 ")
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as transfer:
        try:
            eventually((sender / "net/tcp").read_text, established.search)
            cluster.lab.kill("w1")
            cluster.lab.start("w1")
            output, _ = transfer.communicate(timeout=60)
        finally:
            transfer.kill()
    assert output
    eventually(lambda: cluster.swarm("w1", "process", "logs", "give-k").split(), output.split()[:2])
    # The restarted agent knows its containers, answers for them, and works on.
    assert "give-k" in cluster.swarm("w1", "process", "ps", "-a", "--format", "{{.Names}}").split()
    cluster.lab.await_ready("m1", 3)
    cluster.serve("w1", "web-k", "net-k")
    cluster.eventually_fetches("w2", "net-k", "http://web-k:8080/")
    cluster.remove("w1", "give-k", "web-k")
    cluster.remove("w2", "take-k")
    cluster.remove_network("net-k")


def test_manager_killed_and_restarted_keeps_everything(cluster: Cluster) -> None:
    """Networks, addresses and traffic survive the manager's death; it comes back by itself."""
    identifier = cluster.network("net-l")
    address = cluster.serve("w1", "web-l", "net-l")
    cluster.start_client("w2", "peer-l", "net-l", address)
    cluster.lab.kill("m1", manager_only=True)
    page = cluster.swarm(
        "w2", "process", "exec", "peer-l", *PROGRAM, "fetch", f"http://{address}:8080/"
    )
    assert page.startswith("hello from")
    cluster.lab.await_ready("m1", 3)
    assert (
        cluster.swarm("m1", "network", "inspect", "net-l", "--format", "{{.Id}}").strip()
        == identifier
    )
    other = cluster.serve("w2", "more-l", "net-l")
    assert other != address
    cluster.eventually_fetches("w1", "net-l", "http://more-l:8080/")
    cluster.remove("w1", "web-l")
    cluster.remove("w2", "peer-l", "more-l")
    cluster.remove_network("net-l")
