"""Audit, suggest and enforce, on a three-tier stack that the stock ``docker`` command deploys."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
from support.docker.docker_clients import DockerLab, docker_lab
from support.lab.cluster import Cluster

from swarmctl.lab import processes
from swarmctl.lab.processes import METRICS_PORT, wait_until
from swarmctl.ui.source import Source

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STACK = """
version: "3.8"
x-tier: &tier {image: busybox, networks: [net], stop_grace_period: 1s}
services:
  web:
    <<: *tier
    command: httpd -f -p 80 -h /www
    ports: ["8088:80"]
    deploy: {mode: global}
  api:
    <<: *tier
    command: httpd -f -p 8080 -h /www
    deploy:
      placement: {constraints: [node.role == worker]}
      labels: {overswarm.outbound: all to any}
  db:
    <<: *tier
    command: httpd -f -p 5432 -h /www
    deploy:
      placement: {constraints: [node.role == manager]}
networks:
  net: {driver: overlay, attachable: true, labels: {overswarm.policy: audit}}
"""


class Shop:
    def __init__(self, hosts: DockerLab, folder: Path) -> None:
        self.hosts, self.lab, self.folder = hosts, hosts.lab, folder
        self.cluster = Cluster(hosts.lab)
        self.manager = hosts.lab.state.require("m1").address

    def deploy(self, *files: str) -> None:
        words = [word for name in files for word in ("-c", str(self.folder / name))]
        self.hosts.docker("m1", "stack", "deploy", "--resolve-image", "never", *words, "shop")
        replicas = ["stack", "services", "shop", "--format", "{{.Name}} {{.Replicas}}"]
        self.hosts.until("m1", replicas, "shop_api 1/1\nshop_db 1/1\nshop_web 2/2")

    def stop(self, host: str, number: int) -> None:
        daemon = self.lab.state.require(host)
        self.lab.kill(host, number=number)
        wait_until(
            lambda: not processes.is_running(daemon.pid, daemon.started),
            seconds=30,
            what=f"the daemon of {host} does not end",
        )

    def container(self, host: str, service: str) -> str:
        return self.hosts.docker(host, "ps", "-q", "--filter", f"name=shop_{service}")

    def connects(self, host: str, service: str, target: str) -> bool:
        """Make one connection."""
        words = ("exec", self.container(host, service), "wget", "-qO-", f"http://{target}/")
        return self.lab.run(host, "docker", *words).returncode == 0

    def await_refusal(self, host: str, service: str, target: str) -> None:
        what = f"{service} reaches {target}"
        wait_until(lambda: not self.connects(host, service, target), seconds=30, what=what)

    def await_names(self, host: str, service: str, name: str) -> None:
        """Wait for gossip without making a connection."""
        words = (
            "docker",
            "exec",
            self.container(host, service),
            "nslookup",
            "-type=a",
            f"tasks.{name}.",
        )
        wait_until(
            lambda: "10.0." in self.lab.run(host, *words).stdout,
            seconds=30,
            what=f"{name} has no task",
        )

    def flows(self, *words: str, host: str = "m1") -> dict[str, int]:
        form = "{{.From}} {{.To}} {{.Ports}} {{.Verdict}}={{.Connections}}"
        lines = self.cluster.swarm(host, "flows", "--format", form, *words).splitlines()
        return {name: int(count) for name, count in (line.split("=") for line in lines)}


@pytest.mark.timeout(420)
def test_audit_suggest_enforce(tmp_path: Path) -> None:
    with docker_lab("flows", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        shop = Shop(hosts, tmp_path)
        (tmp_path / "stack.yml").write_text(STACK)
        shop.deploy("stack.yml")
        assert "no connections were recorded" in shop.cluster.refused(
            "m1", "policy", "suggest", "shop_net"
        )
        expected = audit(shop)
        expected = restart_and_reuse(shop, expected)
        suggest(shop)
        enforce(shop, expected)
        lose_a_node(shop)


def audit(shop: Shop) -> dict[str, int]:
    """Every connection counts once, whether or not it leaves its node."""
    shop.await_names("m1", "web", "api")
    shop.await_names("w1", "api", "db")
    for host in ("m1", "m1", "w1"):
        assert shop.connects(host, "web", "api:8080")
    assert shop.connects("w1", "api", "db:5432")
    assert shop.connects("w1", "api", f"{shop.manager}:8088")
    expected = {
        "shop_web shop_api 8080/tcp audited": 3,
        "shop_api shop_db 5432/tcp audited": 1,
        f"shop_api {shop.manager} 8088/tcp allowed": 1,
    }
    assert shop.flows() == expected
    assert shop.flows("shop_net", "--filter", "server=shop_api", host="w1") == {
        "shop_web shop_api 8080/tcp audited": 1
    }
    return expected


def restart_and_reuse(shop: Shop, expected: dict[str, int]) -> dict[str, int]:
    """Counts survive agent restarts, crashes and new tasks, and keep their original owner."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        shop.stop("w1", number)
        shop.lab.start("w1")
        wait_until(lambda: shop.flows() == expected, seconds=30, what=lambda: str(shop.flows()))
        assert shop.connects("w1", "api", "db:5432")
        expected["shop_api shop_db 5432/tcp audited"] += 1
        assert shop.flows() == expected
    old = shop.container("w1", "api")
    shop.hosts.docker("m1", "service", "update", "--force", "--detach", "shop_api")
    wait_until(lambda: shop.container("w1", "api") not in {"", old}, seconds=60, what="no new task")
    assert shop.connects("w1", "api", "db:5432")
    expected["shop_api shop_db 5432/tcp audited"] += 1
    subnet = shop.hosts.docker(
        "m1", "network", "inspect", "-f", "{{(index .IPAM.Config 0).Subnet}}", "shop_net"
    )
    address = subnet.replace(".0/24", ".200")
    for name, count in (("backup", 2), ("report", 1)):
        script = " && ".join(["wget -qO- http://db:5432/"] * count)
        words = ("run", "--rm", "--name", name, "--network", "shop_net", "--ip", address)
        shop.hosts.docker("w1", *words, "busybox", "sh", "-c", script)
        expected[f"container:{name} shop_db 5432/tcp audited"] = count
    assert shop.flows() == expected
    return expected


def suggest(shop: Shop) -> None:
    (shop.folder / "policy.yml").write_text(
        shop.cluster.swarm("m1", "policy", "suggest", "--file-version", "3.8", "shop_net")
    )
    shop.deploy("stack.yml", "policy.yml")
    form = '{{index .Spec.Labels "overswarm.allow"}}|{{index .Spec.Labels "overswarm.outbound"}}'
    labels = shop.hosts.docker(
        "m1", "service", "inspect", "-f", form, "shop_api", "shop_db", "shop_web"
    )
    assert labels.splitlines() == [
        f"8080 from web|8088 to {shop.manager}/32",
        "5432 from api, container:backup, container:report|",
        "|",
    ]


def enforce(shop: Shop, before: dict[str, int]) -> None:
    shop.cluster.swarm("m1", "network", "update", "--policy", "enforce", "shop_net")
    for host in ("m1", "w1"):
        shop.await_refusal(host, "web", "db:5432")
        assert shop.connects(host, "web", "api:8080")
    assert shop.connects("w1", "api", "db:5432")
    assert shop.connects("w1", "api", f"{shop.manager}:8088")
    assert not shop.connects("w1", "api", f"{shop.manager}:{METRICS_PORT}")
    assert shop.flows("--filter", "verdict=refused") == {
        "shop_web shop_db 5432/tcp refused": 2,
        f"shop_api {shop.manager} {METRICS_PORT}/tcp refused": 1,
    }
    assert shop.flows("shop_net", "--filter", "verdict=allowed") == {
        "shop_web shop_api 8080/tcp allowed": 2,
        "shop_api shop_db 5432/tcp allowed": 1,
    }
    assert before.keys() <= shop.flows().keys()
    metrics = shop.lab.run(
        "m1", "wget", "-qO-", f"http://{shop.manager}:{METRICS_PORT}/metrics"
    ).stdout
    assert 'network_name="shop_net",verdict="refused"} 1.0' in metrics
    assert ("shop_web", "shop_db", "refused") in asyncio.run(graph(shop))

    words = [
        "swarm",
        "flows",
        "--follow",
        "--since",
        "1h",
        "--format",
        "json",
        "--filter",
        "verdict=refused",
        "shop_net",
    ]
    argv, environment = shop.lab.argv("m1", words)
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as follower:
        try:
            assert follower.stdout is not None
            assert json.loads(follower.stdout.readline())["Connections"] == 2
            assert not shop.connects("w1", "web", "db:5432")
            event = json.loads(follower.stdout.readline())
            assert (event["Client"], event["Server"], event["Port"], event["Connections"]) == (
                "shop_web",
                "shop_db",
                5432,
                1,
            )
        finally:
            follower.terminate()


async def graph(shop: Shop) -> set[tuple[str, str, str]]:
    """Return the arrows between services that the web page receives."""
    source = Source(shop.lab.state.run_dir("m1") / "swarm.sock")
    collecting = asyncio.create_task(source.run())
    state: dict[str, Any] = {}
    try:
        async with asyncio.timeout(60):
            while not state.get("flows"):
                state = await source.next(state, 60)
    finally:
        collecting.cancel()
        await asyncio.gather(collecting, return_exceptions=True)
    names = {key: each["name"] for key, each in (state["services"] | state["parties"]).items()}
    return {
        (names[each["client"]], names[each["server"]], each["verdict"])
        for each in state["flows"].values()
    }


def lose_a_node(shop: Shop) -> None:
    shop.lab.kill("w1")
    listed = shop.cluster.attempt("m1", "flows")
    assert (listed.returncode, "the flows of w1 are missing" in listed.stderr) == (0, True)
    suggested = shop.cluster.attempt("m1", "policy", "suggest", "shop_net")
    assert suggested.returncode == 1
    assert "# INCOMPLETE:\n#   the flows of w1 are missing" in suggested.stdout
    shop.lab.start("w1")
