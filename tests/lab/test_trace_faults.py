"""``swarm trace`` finds faults between and on the hosts, each of which is created here."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.traces import trace
from support.namespaces.checksums import partial_checksum
from support.waiting import eventually

from agent.linux import ethtool
from swarm.linux.nftables import Nftables
from swarmctl.lab.hosts import run_in_netns
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.fixture(scope="module")
def site() -> Iterator[Cluster]:
    """A cluster with a web server on w1 and a client on w2."""
    with clean_lab("trace") as lab:
        lab.up(managers=1, workers=2)
        cluster = Cluster(lab)
        cluster.network("net")
        cluster.serve("w1", "web", "net")
        cluster.start_client("w2", "client", "net", "web")
        assert trace(cluster, "client", "web")["Works"]
        yield cluster


@contextmanager
def rules(site: Cluster, host: str, family: str, hook: str, *lines: str) -> Iterator[None]:
    """Add a firewall to a host, or to the switch if that is empty."""
    state = site.lab.state
    netns = state.netns(host) if host else state.underlay_netns
    table = f"{family} foreign"
    commands = [
        f"add table {table}",
        f"add chain {table} drops {{ type filter hook {hook} priority filter; }}",
        *(f"add rule {table} drops {line}" for line in lines),
    ]

    def run(text: str) -> None:
        with Nftables() as nft:
            nft.run(text)

    run_in_netns(netns, lambda: run("\n".join(commands)))
    try:
        yield
    finally:
        run_in_netns(netns, lambda: run(f"delete table {table}"))


def failure(found: Any) -> Any:
    """Return the first failed hop."""
    return next(hop for hop in found["Hops"] if hop["Status"] == "failed")


@pytest.mark.parametrize(("source", "target"), [("w1", "w2"), ("w2", "w1")])
def test_vxlan_packets_blocked_in_one_direction(site: Cluster, source: str, target: str) -> None:
    blocked = f'iifname "h-{source}" oifname "h-{target}" udp dport 4789 drop'
    with rules(site, "", "bridge", "forward", blocked):
        found = trace(site, "client", "web")
    assert found["Fault"] == "blocked"
    assert f"from {source} do not arrive at {target}" in failure(found)["Text"]
    assert "other direction" not in failure(found)["Text"]


def test_a_worker_probes_the_path_itself(site: Cluster) -> None:
    def on_the_worker() -> Any:
        return json.loads(site.attempt("w2", "trace", "client", "web", "--format", "json").stdout)[
            0
        ]

    assert {hop["Name"]: hop["Status"] for hop in on_the_worker()["Hops"]}["underlay"] == "ok"
    with rules(site, "", "bridge", "forward", "udp dport 4789 drop"):
        found = on_the_worker()
    assert found["Fault"] == "blocked"
    assert "allow UDP port 4789 between w2 and 192.0.2.2" in failure(found)["Fix"]


@pytest.mark.parametrize("hook", ["input", "output"])
def test_a_foreign_firewall_rule_is_named(site: Cluster, hook: str) -> None:
    with rules(site, "w1", "inet", hook, "udp dport 4789 counter drop"):
        found = trace(site, "client", "web")
    assert found["Fault"] == "firewall"
    text = failure(found)["Text"]
    assert "on w1, the rule 'udp dport 4789 counter" in text
    assert "in chain drops of table inet foreign" in text


def test_a_path_with_a_small_mtu(site: Cluster) -> None:
    """The agents adapt to it at once, so the next trace only warns."""
    trace(site, "client", "web")  # so that no agent probes the path by itself in the next minute
    with rules(site, "", "bridge", "forward", "meta length gt 1402 drop"):
        found = trace(site, "client", "web")
        assert found["Fault"] == "mtu"
        assert "packets above 140" in failure(found)["Text"]
        again = trace(site, "client", "web")
        assert again["Works"]
        assert "mtu" in {hop.get("Fault") for hop in again["Hops"]}
    trace(site, "client", "web")  # the agents adapt again
    assert "mtu" not in {hop.get("Fault") for hop in trace(site, "client", "web")["Hops"]}


def test_a_wrong_neighbour_entry(site: Cluster) -> None:
    address = site.address("w1", "web")
    network = site.swarm("m1", "network", "inspect", "-f", "{{.Id}}", "net").strip()
    router = site.lab.state.run_dir("w2") / "netns" / network[:12]

    # The agent repairs the entry within a fraction of a second, so the damage is repeated.
    device = f"$(ip -o route get {address} | grep -o 'vx-[0-9a-f]*')"
    change = f"ip neigh replace {address} lladdr 02:42:00:00:00:99 nud permanent dev $device"
    loop = f"device={device}; for i in $(seq 100000); do {change}; done"
    with subprocess.Popen(["nsenter", f"--net={router}", "sh", "-c", loop]) as damage:
        try:
            for _ in range(5):
                if (found := trace(site, "client", "web")).get("Fault") == "neighbour":
                    break
        finally:
            damage.kill()
    site.eventually_fetches("w2", "net", "http://web:8080/")
    assert found["Fault"] == "neighbour"
    assert "02:42:00:00:00:99 instead of" in failure(found)["Text"]


def test_a_stale_neighbour_entry(site: Cluster) -> None:
    """A container moves while gossip does not reach the client's node."""
    address = site.address("w1", "web").rpartition(".")[0] + ".77"
    command = ("--name", "mover", "--network", "net", "--ip", address, "sleep", "1000")
    site.swarm("w1", "process", "run", "-d", *command)

    def is_known() -> bool:
        return address in site.swarm("w2", "endpoints")

    wait_until(is_known, seconds=20, what="w2 does not hear of the container")
    silence = [f"{each} 7946 drop" for each in ("udp dport", "tcp dport", "tcp sport")]
    with rules(site, "w2", "inet", "input", *silence):
        site.remove("w1", "mover")
        site.swarm("m1", "process", "run", "-d", *command)
        found = trace(site, "client", address)
    site.remove("m1", "mover")
    assert found["Fault"] == "stale"
    assert "w2 sends packets for" in failure(found)["Text"]
    assert "7946" in failure(found)["Fix"]


def test_a_dead_agent(site: Cluster) -> None:
    """Traces both before and after the other nodes forget the container's address."""
    address = site.address("w1", "web")
    site.lab.kill("w1")
    try:
        for target in (address, "web"):
            found = trace(site, "client", target)
            assert found["Fault"] == "agent"
            assert "w1" in failure(found)["Text"]
            assert "systemctl start swarm" in failure(found)["Fix"]
    finally:
        site.lab.start("w1")
        site.lab.await_ready("m1", 3)
        eventually(lambda: trace(site, "client", "web"), lambda found: found["Works"])


def test_a_network_card_with_wrong_checksums(site: Cluster) -> None:
    """A rule on w1's device simulates broken hardware by corrupting offloaded checksums."""
    lab = site.lab
    ends = [lab.state.require(host).address for host in ("w1", "w2")]
    partial = partial_checksum(108, *ends)
    netns = lab.state.netns("w1")
    run_in_netns(netns, lambda: ethtool.set_checksum_offload("eth0", on=False))
    broken = f"udp dport 4789 @th,448,16 {partial:#06x} @th,448,16 set 0xdead"
    trace(site, "client", "web")  # as above
    try:
        with rules(site, "w1", "netdev", 'egress device "eth0"', broken):
            found = trace(site, "client", "web")
            assert found["Fault"] == "checksum"
            assert "the network card of w1" in failure(found)["Text"]
            assert trace(site, "client", "web")["Works"]
    finally:
        run_in_netns(netns, lambda: ethtool.set_checksum_offload("eth0", on=True))
