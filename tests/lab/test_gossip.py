"""Gossip of real daemons: names and traffic are correct again soon after every fault.

``OVERSWARM_PARTITION_SECONDS=60 OVERSWARM_CHURN_CONTAINERS=200`` measures what
``docs/reference/measurements.md`` reports.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support.lab.cluster import PROGRAM, SECONDS, Cluster
from support.lab.labs import clean_lab
from support.lab.probes import (
    HOSTS,
    NETWORK,
    await_names,
    five_nodes,
    neighbour_device,
    pings,
    probes,
    router,
    start_probe,
    status,
)
from support.waiting import eventually

from swarm.api.overswarm.v1 import local_pb2
from swarmctl.lab.faults import Partition
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

PARTITION_SECONDS = float(os.environ.get("OVERSWARM_PARTITION_SECONDS", "12"))
CHURN_CONTAINERS = int(os.environ.get("OVERSWARM_CHURN_CONTAINERS", "40"))
DETECTION_SECONDS = 35.0
"""With five nodes: 5 s to probe, 4 to 24 s of suspicion, and 5 s in case the node returns."""


@pytest.fixture(scope="module")
def five() -> Iterator[Cluster]:
    """Five nodes on one network, each with a container ``probe-HOST``."""
    with five_nodes("goss") as cluster:
        yield cluster


def partition(one: tuple[str, ...], other: tuple[str, ...]) -> list[Partition]:
    return [Partition(sources=one, targets=other), Partition(sources=other, targets=one)]


def report(text: str) -> None:
    print(text)  # noqa: T201  # shown with -s


# -- faults -------------------------------------------------------------------------------------


@pytest.mark.release
def test_partition_heals_within_10_seconds(five: Cluster) -> None:
    expected = probes(five)
    await_names(five, expected, SECONDS)
    five.lab.set_faults(partition(("m1", "w1"), ("w2", "w3", "w4")))
    try:
        time.sleep(PARTITION_SECONDS)
        assert not pings(five, "m1", expected["probe-w3"][0])
    finally:
        five.lab.set_faults([])
    took = await_names(five, expected, 10)
    pairs = [(host, each) for host in HOSTS for each in HOSTS if host != each]
    with ThreadPoolExecutor(4) as pool:
        answers = pool.map(
            lambda pair: pings(five, pair[0], expected[f"probe-{pair[1]}"][0]), pairs
        )
        assert [pair for pair, answered in zip(pairs, answers, strict=True) if not answered] == []
    report(f"names correct {took:.1f} s after a partition of {PARTITION_SECONDS:.0f} s")


@pytest.mark.release
def test_names_are_correct_after_churn(five: Cluster) -> None:
    """Containers are created and removed on all hosts at the same time."""
    names = [f"churn-{number}" for number in range(CHURN_CONTAINERS)]
    random.Random(4).shuffle(names)
    created: set[tuple[str, str]] = set()

    def churn(host: str, own: list[str]) -> dict[str, list[str]]:
        """Create all containers, remove most, and create some again; return the addresses."""
        addresses: dict[str, list[str]] = {}
        with five.lab.client(host) as client:

            def create(name: str) -> None:
                created.add((host, name))
                request = local_pb2.CreateContainerRequest(
                    name=name,
                    argv=["sleep", "3600"],
                    networks=[local_pb2.EndpointSettings(network=NETWORK)],
                )
                client.local.CreateContainer(request, timeout=60)
                start = local_pb2.StartContainerRequest(container=name)
                answer = client.local.StartContainer(start, timeout=60)
                addresses[name] = [answer.endpoints[0].addresses[0].split("/")[0]]

            def remove(name: str) -> None:
                request = local_pb2.RemoveContainerRequest(container=name, force=True)
                client.local.RemoveContainer(request, timeout=60)
                created.remove((host, name))
                addresses[name] = []

            for name in own:
                create(name)
            for name in own[::2] + own[1::4]:
                remove(name)
            for name in own[::8]:
                create(name)
        return addresses

    expected = probes(five)
    try:
        start = time.monotonic()
        with ThreadPoolExecutor(len(HOSTS)) as pool:
            shares = [names[index :: len(HOSTS)] for index in range(len(HOSTS))]
            for addresses in pool.map(churn, HOSTS, shares):
                expected |= addresses
        spent = time.monotonic() - start
        took = await_names(five, expected, SECONDS)
        report(f"{CHURN_CONTAINERS} containers in {spent:.1f} s, names correct {took:.1f} s later")
        assert {bool(expected[name]) for name in names} == {True, False}
    finally:
        for host in HOSTS:
            left = [name for each, name in created if each == host]
            if left:
                five.attempt(host, "process", "rm", "-f", *left)
    await_names(five, {name: [] for name in names}, SECONDS)


def test_names_of_a_dead_host_are_removed_until_it_returns(five: Cluster) -> None:
    expected = probes(five)
    await_names(five, expected, SECONDS)
    five.lab.kill("w4")
    five.lab.set_faults(partition(HOSTS[:-1], ("w4",)))
    try:
        took = await_names(five, expected | {"probe-w4": []}, DETECTION_SECONDS, HOSTS[:-1])
    finally:
        five.lab.set_faults([])
    report(f"names removed {took:.1f} s after the death")
    five.lab.start("w4")
    await_names(five, expected, SECONDS)


@pytest.mark.release
def test_host_that_missed_two_key_rotations_catches_up(five: Cluster) -> None:
    expected = probes(five)
    before = status(five, "w3")["Keys"]
    five.lab.set_faults(partition(("w3",), tuple(host for host in HOSTS if host != "w3")))
    try:
        for _ in range(2):
            wait_until(
                lambda: five.attempt("m1", "rotate-keys").returncode == 0,
                seconds=20,
                what=lambda: "the keys cannot be rotated",
            )
        assert status(five, "w3")["Keys"] == before
    finally:
        five.lab.set_faults([])
    keys = eventually(
        lambda: status(five, "m1")["Keys"], lambda keys: set(keys) & set(before) == {before[2]}
    )
    wait_until(
        lambda: all(status(five, host)["Keys"] == keys for host in HOSTS),
        seconds=30,
        what=lambda: f"w3 has keys {status(five, 'w3')['Keys']}, not {keys}",
    )
    await_names(five, expected, SECONDS)


def test_removed_kernel_entry_is_restored(five: Cluster) -> None:
    expected = probes(five)
    await_names(five, expected, SECONDS)
    address = expected["probe-w1"][0]
    eventually(lambda: pings(five, "w2", address), True)
    netns = router(five, "w2")
    device = neighbour_device(netns, address)
    subprocess.run(
        ["nsenter", f"--net={netns}", "ip", "neigh", "del", address, "dev", device], check=True
    )
    wait_until(
        lambda: pings(five, "w2", address),
        seconds=45,
        what=lambda: "the entry is not restored",
        pause=1.0,
    )
    wait_until(  # a check reports its repairs only at its end
        lambda: "dataplane.drifted" in five.lab.state.log("w2").read_text(),
        seconds=45,
        what="the repair is not logged",
    )
    assert neighbour_device(netns, address) == device


@pytest.mark.release
def test_host_that_leaves_takes_its_names_and_kernel_entries_along() -> None:
    with clean_lab("gleav") as lab:
        lab.build(("m1", "w1"))
        lab.form(("m1", "w1"))
        cluster = Cluster(lab)
        cluster.network(NETWORK)
        for host in ("m1", "w1"):
            start_probe(cluster, host)
        expected = probes(cluster, ("m1", "w1"))
        await_names(cluster, expected, SECONDS, ("m1", "w1"))
        address = expected["probe-w1"][0]
        eventually(lambda: pings(cluster, "m1", address), True)
        assert neighbour_device(router(cluster, "m1"), address)
        cluster.swarm("w1", "leave", "--force")
        start = time.monotonic()
        await_names(cluster, expected | {"probe-w1": []}, 5, ("m1",))

        def removed() -> bool:
            shown = subprocess.run(
                ["nsenter", f"--net={router(cluster, 'm1')}", "ip", "-j", "neigh", "show", address],
                check=True, capture_output=True, text=True,
            )  # fmt: skip
            return json.loads(shown.stdout or "[]") == []

        wait_until(removed, seconds=20, what=lambda: "the kernel still has the entry")
        report(f"names and kernel entries removed after {time.monotonic() - start:.1f} s")


# -- seeds and status ---------------------------------------------------------------------------


def test_seeds_are_the_managers_of_the_session(five: Cluster) -> None:
    assert status(five, "m1")["Seeds"] == []
    for host in HOSTS[1:]:
        assert status(five, host)["Seeds"] == [f"{five.lab.state.require('m1').address}:7946"]


@pytest.mark.release
def test_restarted_only_manager_joins_the_members_it_stored(five: Cluster) -> None:
    """It has no seeds, and the others have not missed it yet."""
    stored = five.lab.state.run_dir("m1") / "members.json"
    wait_until(stored.exists, seconds=20, what=lambda: "m1 stores no members")

    def alive() -> int:
        return sum(member["State"] == "alive" for member in status(five, "m1")["Members"])

    five.lab.kill("m1")
    five.lab.start("m1")
    eventually(lambda: five.attempt("m1", "gossip").returncode, 0)
    wait_until(lambda: alive() == len(HOSTS), seconds=8, what=lambda: f"m1 knows {alive()}")
    wait_until(
        lambda: status(five, "m1")["Seeds"] == [],
        seconds=15,
        what=lambda: f"m1 still has the seeds {status(five, 'm1')['Seeds']}",
    )


def test_status_shows_members_networks_tables_and_keys(five: Cluster) -> None:
    (described,) = json.loads(five.swarm("m1", "network", "inspect", NETWORK))

    def is_settled(shown: dict[str, Any]) -> bool:
        """An earlier test may have restarted a node."""
        (network,) = (each for each in shown["NetworkStates"] if each["Id"] == described["Id"])
        compared = [each for each in shown["Members"] if each["ComparedEntries"] >= 2]
        return (
            network["Peers"] == len(HOSTS) - 1
            and network["InSync"]
            and any(member["LackingEntries"] == 0 for member in compared)
        )

    shown = eventually(lambda: status(five, "w1"), is_settled, seconds=120)
    assert len(shown["Members"]) >= len(HOSTS)
    assert len(shown["Keys"]) == 3
    assert {table["Table"] for table in shown["Tables"]} == {"endpoint_table", "overlay_peer_table"}
    own = [table["Own"] for table in shown["Tables"] if table["Network"] == described["Id"]]
    assert own == [1, 1]
    text = five.swarm("w1", "gossip")
    for heading in ("COMPARED", "LACKING", "OWN QUEUE", "TOMBSTONES", "COUNTER", "(sending)"):
        assert heading in text


# -- addresses ----------------------------------------------------------------------------------


@pytest.mark.release
def test_hosts_with_ipv6_addresses() -> None:
    with clean_lab("gsix") as lab:
        lab.build(("m1", "w1"))
        manager, worker = (lab.state.require(host).address6 for host in ("m1", "w1"))
        cluster = Cluster(lab)

        def flags(address: str) -> tuple[str, ...]:
            return ("--advertise-addr", address, "--listen-addr", f"[{address}]:2377")

        cluster.swarm("m1", "init", *flags(manager))
        token = lab.tokens("m1")["worker"]
        cluster.swarm("w1", "join", "--token", token, *flags(worker), f"[{manager}]:2377")
        lab.await_ready("m1", 2)
        cluster.network(NETWORK)
        cluster.serve("w1", "web", NETWORK)
        page = cluster.eventually_fetches("m1", NETWORK, "http://web:8080/")
        assert page.startswith("hello from")
        members = {member["Address"] for member in status(cluster, "m1")["Members"]}
        assert members == {f"[{manager}]:7946", f"[{worker}]:7946"}


@pytest.mark.release
def test_listen_advertised_and_data_path_address_may_differ() -> None:
    with clean_lab("gaddr") as lab:
        lab.build(("m1", "w1"))
        cluster = Cluster(lab)
        advertised, data_path, flags = {}, {}, {}
        for host in ("m1", "w1"):
            number = lab.state.require(host).number
            advertised[host], data_path[host] = f"192.0.2.{210 + number}", f"192.0.2.{220 + number}"
            for address in (advertised[host], data_path[host]):
                lab.run(host, "ip", "addr", "add", f"{address}/24", "dev", "eth0")
            flags[host] = (
                *("--listen-addr", "0.0.0.0:2377", "--advertise-addr", advertised[host]),
                *("--data-path-addr", data_path[host]),
            )
        cluster.swarm("m1", "init", *flags["m1"])
        token = lab.tokens("m1")["worker"]
        cluster.swarm("w1", "join", "--token", token, *flags["w1"], f"{advertised['m1']}:2377")
        lab.await_ready("m1", 2)
        cluster.network(NETWORK)
        cluster.serve("w1", "web", NETWORK)
        cluster.swarm(
            "m1", "process", "run", "-d", "--name", "peer", "--network", NETWORK,
            "--", "sleep", "600",
        )  # fmt: skip
        page = cluster.eventually_fetches("m1", NETWORK, "http://web:8080/")
        assert page.startswith("hello from")
        members = {each["Address"]: each["State"] for each in status(cluster, "m1")["Members"]}
        assert members == {f"{address}:7946": "alive" for address in advertised.values()}
        with lab.client("m1") as client:
            remote = client.local.ListEndpoints(local_pb2.ListEndpointsRequest(), timeout=10).remote
        assert {endpoint.vtep for endpoint in remote} == {data_path["w1"]}
        page = cluster.swarm("m1", "process", "exec", "peer", *PROGRAM, "fetch", "http://web:8080/")
        assert page.startswith("hello from")
