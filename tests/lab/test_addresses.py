"""Hosts whose addresses change. Their containers keep running, and reach each other again."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from support.lab.cluster import PROGRAM, Cluster
from support.lab.labs import clean_lab
from support.lab.majority import await_managers, statuses
from support.lab.nodes import await_active, await_info, await_status, await_traffic, info
from support.store.etcd import lab_etcd

from agent.member.state import RunDirectory
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


def formed(lab, names, **options):
    """Form a cluster with detected addresses, and start a container on each host."""
    lab.build(names, **options)
    lab.form(names, detect=True)
    cluster = Cluster(lab)
    cluster.network("blue")
    for host in names:
        cluster.serve(host, f"on-{host}", "blue")
    await_traffic(cluster, *names)
    return cluster


def readdress(cluster, host):
    """Give a host an address that no host has had."""
    number = max(each.number for each in cluster.lab.state.hosts.values()) + 1
    return cluster.lab.readdress(host, number).address


@pytest.fixture(scope="module")
def cluster():
    with clean_lab("addr") as lab:
        yield formed(lab, ["m1", "w1"])


def test_worker_follows_its_host(cluster):
    address = readdress(cluster, "w1")
    await_status(cluster, "w1", "ready", address)
    await_traffic(cluster, "m1", "w1")


@pytest.mark.release
def test_worker_starts_at_a_new_address(cluster):
    cluster.lab.kill("w1")
    address = readdress(cluster, "w1")
    cluster.lab.start("w1")
    await_status(cluster, "w1", "ready", address)
    await_traffic(cluster, "m1", "w1")


@pytest.mark.release
def test_only_manager_follows_its_host_and_is_not_locked(cluster):
    cluster.swarm("m1", "update", "--autolock=true")
    address = readdress(cluster, "m1")
    await_info(
        cluster, "w1", lambda node: [each.addr for each in node.managers] == [f"{address}:2377"]
    )
    await_status(cluster, "m1", "ready", address)
    await_active(cluster, "m1", "w1")
    await_traffic(cluster, "m1", "w1")
    cluster.swarm("m1", "update", "--autolock=false")


@pytest.mark.release
@pytest.mark.parametrize("saved", ["deleted by a reboot", "outdated"])
def test_only_manager_starts_at_a_new_address(cluster, saved):
    cluster.lab.kill("m1")
    run_dir = cluster.lab.state.run_dir("m1")
    if saved == "outdated":
        RunDirectory(run_dir).save_members((("192.0.2.250", 7946),))
    else:
        (run_dir / "members.json").unlink(missing_ok=True)
    address = readdress(cluster, "m1")
    cluster.lab.start("m1")
    await_info(
        cluster, "w1", lambda node: [each.addr for each in node.managers] == [f"{address}:2377"]
    )
    await_traffic(cluster, "m1", "w1")


def test_chosen_address_is_changed_with_one_command(cluster):
    chosen = cluster.lab.state.hosts["w1"].address
    cluster.swarm("w1", "node", "set-address", "--advertise-addr", chosen, "--listen-addr", chosen)
    address = readdress(cluster, "w1")
    message = await_status(cluster, "w1", "disconnected")
    assert f"{chosen} is no longer an address of this host" in message
    assert message in cluster.swarm("m1", "node", "ls")
    assert info(cluster, "w1").advertise_addr == chosen

    cluster.swarm("w1", "node", "set-address", "--advertise-addr", address)
    assert info(cluster, "w1").listen_addr == f"{address}:2377"
    await_status(cluster, "w1", "ready", address)
    await_traffic(cluster, "m1", "w1")
    cluster.swarm("w1", "node", "set-address", "--advertise-addr", "auto", "--listen-addr", "auto")
    await_active(cluster, "w1")


@pytest.mark.parametrize(
    ("option", "ipv6_only"),
    [
        ("--listen-addr", False),
        pytest.param("--advertise-addr", False, marks=pytest.mark.release),
        pytest.param("--advertise-addr", True, marks=pytest.mark.release),
    ],
)
def test_only_node_works_without_its_chosen_address(option, ipv6_only):
    def await_work(name, *, warned):
        await_info(cluster, "m1", lambda node: bool(node.warnings) is warned)
        await_active(cluster, "m1")
        await_status(cluster, "m1", "ready")
        cluster.serve("m1", name, "blue")
        cluster.eventually_executes("m1", name, *PROGRAM, "fetch", "http://first:8080/")

    with clean_lab("adr1") as lab:
        lab.build(["m1"], ipv6_only=ipv6_only)
        cluster, chosen = Cluster(lab), lab.state.hosts["m1"]
        cluster.swarm("m1", "init", option, chosen.address)
        cluster.network("blue")
        cluster.serve("m1", "first", "blue")

        readdress(cluster, "m1")
        await_work("moved", warned=True)
        for command in (["info"], ["join-token", "worker"], ["doctor"]):
            result = cluster.attempt("m1", *command)
            assert result.returncode == 0, result.stdout
            assert "other nodes cannot join" in result.stdout + result.stderr

        lab.readdress("m1", chosen.number)
        await_work("returned", warned=False)

        lab.kill("m1")
        address = readdress(cluster, "m1")
        lab.start("m1")
        await_work("restarted", warned=True)
        assert info(cluster, "m1").advertise_addr == chosen.address

        advice = info(cluster, "m1").warnings[0].remedy.split("'")[1]
        cluster.swarm("m1", *advice.replace("ADDRESS", address).split()[1:])
        await_work("corrected", warned=False)
        await_status(cluster, "m1", "ready", address)


@pytest.mark.release
def test_only_manager_needs_its_chosen_address_for_its_worker(cluster):
    chosen = cluster.lab.state.hosts["m1"]
    cluster.swarm("m1", "node", "set-address", "--advertise-addr", chosen.address)
    readdress(cluster, "m1")
    assert not await_info(cluster, "m1", lambda node: "set-address" in node.problem).warnings
    cluster.lab.readdress("m1", chosen.number)
    cluster.swarm("m1", "node", "set-address", "--advertise-addr", "auto")
    await_active(cluster, "m1", "w1")


@pytest.mark.release
def test_a_new_cluster_is_forced_at_another_address(cluster):
    """The manager's host has two addresses, and the other node learns of the second."""
    first = ip_address(cluster.lab.state.hosts["m1"].address)
    second = str(first + 100)
    assert cluster.lab.run("m1", "ip", "addr", "add", f"{second}/32", "dev", "eth0").returncode == 0
    for option, address in ((second, second), ("auto", str(first))):
        if option == "auto":
            cluster.lab.run("m1", "ip", "addr", "del", f"{second}/32", "dev", "eth0")
        cluster.swarm("m1", "init", "--force-new-cluster", "--advertise-addr", option)
        await_info(
            cluster,
            "w1",
            lambda node, address=address: (
                [each.addr for each in node.managers] == [f"{address}:2377"]
            ),
        )
        await_status(cluster, "m1", "ready", address)
        await_traffic(cluster, "m1", "w1")


@pytest.mark.release
def test_managers_on_etcd_get_new_addresses():
    with clean_lab("adre") as lab:
        lab.build(["m1", "m2"])
        lab.add_bare("e1")
        with lab_etcd(lab, ["e1"]) as etcd:
            lab.form(["m1", "m2"], detect=True, log=etcd.url)
            cluster = Cluster(lab)
            cluster.network("blue")
            for host in ("m1", "m2"):
                cluster.serve(host, f"on-{host}", "blue")

            def await_members():
                wanted = {f"{lab.state.hosts[each].address}:2377" for each in ("m1", "m2")}
                await_active(cluster, "m1", "m2")
                wait_until(
                    lambda: {each.addr for each in statuses(lab, "m1").values()} == wanted,
                    seconds=60,
                    what=lambda: str(statuses(lab, "m1")),
                )
                await_traffic(cluster, "m1", "m2")

            for host in ("m2", "m1"):  # a follower, then the leader
                await_status(cluster, host, "ready", readdress(cluster, host))
                await_members()
            for host in ("m1", "m2"):
                lab.kill(host)
                readdress(cluster, host)
            for host in ("m1", "m2"):  # etcd tells them where the other one is
                lab.start(host)
            await_members()


@pytest.mark.release
def test_two_managers_with_only_ipv6_get_new_addresses():
    """Neither has a quorum without the other, so they cannot first commit the change."""

    def await_members():
        wanted = {f"[{each.address}]:2377" for each in lab.state.hosts.values()}
        await_active(cluster, "m1", "m2")
        await_managers(lab, "m1", 2)
        wait_until(
            lambda: {each.addr for each in statuses(lab, "m1").values()} == wanted,
            seconds=30,
            what=lambda: str(statuses(lab, "m1")),
        )

    with clean_lab("adr6") as lab:
        cluster = formed(lab, ["m1", "m2"], ipv6_only=True)
        address = readdress(cluster, "m2")
        await_status(cluster, "m2", "ready", address)
        await_members()

        for host in ("m1", "m2"):
            lab.kill(host)
            address = readdress(cluster, host)
        for host in ("m1", "m2"):
            lab.start(host)
        cluster.attempt("m1", "node", "reconnect", address)  # an election may outlast the command
        await_members()
        await_traffic(cluster, "m1", "m2")
