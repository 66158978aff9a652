"""Requests of a container runtime to our plugin, without the runtime."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.lab.cluster import PROGRAM, Cluster

from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab

ID = "c" * 64


@dataclass(frozen=True, slots=True)
class Runtime:
    """Calls the plugin on w1 as containerd does."""

    cluster: Cluster
    netns: Path

    def call(self, command: str, netns: str | None = None, **options: Any) -> dict[str, Any]:
        """Return the answer to a successful call, or the error of CNI."""
        plugin = self.cluster.lab.state.run_dir("w1") / "runtimes/usr/lib/cni/overswarm"
        environment = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": ID,
            "CNI_NETNS": str(self.netns) if netns is None else netns,
            "CNI_IFNAME": "eth0",
            "CNI_ARGS": "IgnoreUnknown=1;K8S_POD_NAME=guest",
        }
        config = {"cniVersion": "1.1.0", "name": "cni-a", "type": "overswarm"}
        result = subprocess.run(
            [plugin],
            env=environment,
            input=json.dumps(config | {"runtimeConfig": options}),
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        answer: dict[str, Any] = json.loads(result.stdout or "{}")
        assert ("code" in answer) == (result.returncode != 0), result
        return answer

    def inside(self, *argv: str) -> str:
        """Run a program of this machine in the container's namespace."""
        command = ["nsenter", f"--net={self.netns}", *argv]
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
        return result.stdout + result.stderr


@pytest.fixture
def runtime(cluster: Cluster) -> Iterator[Runtime]:
    name = f"{cluster.lab.name}-guest"
    subprocess.run(["ip", "netns", "add", name], check=True)
    cluster.network("cni-a")
    made = Runtime(cluster, Path("/run/netns") / name)
    try:
        yield made
    finally:
        made.call("DEL")
        subprocess.run(["ip", "netns", "del", name], check=True)
        cluster.remove_network("cni-a")


def test_the_life_of_a_container_in_calls_of_cni(runtime: Runtime) -> None:
    cluster = runtime.cluster
    assert runtime.call("DEL") == {}, "before ADD"
    assert runtime.call("STATUS") == {}
    result = runtime.call("ADD", portMappings=[{"hostPort": 30099, "containerPort": 8080}])
    assert [each["name"] for each in result["interfaces"]] == ["eth0"]
    assert result["routes"] == [{"dst": "0.0.0.0/0"}]
    assert runtime.call("ADD") == result, "repeated, because the agent ended before it answered"
    assert runtime.call("CHECK") == {}

    address = result["ips"][0]["address"].partition("/")[0]
    assert f"inet {address}/24" in runtime.inside("ip", "addr", "show", "eth0")
    assert "default" in runtime.inside("ip", "route")
    manager = cluster.lab.state.require("m1").address
    server = ["nsenter", f"--net={runtime.netns}", *PROGRAM, "serve", "8080"]
    with subprocess.Popen(server, stdout=subprocess.DEVNULL) as serving:
        try:
            cluster.eventually_fetches("w2", "cni-a", "http://guest:8080/")
            published = f"http://{cluster.lab.state.require('w1').address}:30099/"
            page = cluster.lab.run("m1", *PROGRAM, "fetch", published).stdout
            assert page.endswith(f"to {manager}\n"), "the container sees its client's address"
        finally:
            serving.kill()
    assert " 0% packet loss" in runtime.inside("ping", "-c1", "-W2", manager)

    runtime.inside("ip", "addr", "flush", "dev", "eth0")
    wait_until(lambda: runtime.call("CHECK") == {}, seconds=20, what="the address does not return")
    assert f"inet {address}/24" in runtime.inside("ip", "addr", "show", "eth0")
    runtime.inside("nft", "flush", "ruleset")
    wait_until(
        lambda: "dnat" in runtime.inside("nft", "list", "ruleset"),
        seconds=20,
        what="the name server stays unreachable",
    )

    assert runtime.call("DEL", netns="") == {}, "containerd does not always know the namespace"
    assert runtime.call("DEL") == {}, "twice"
    assert "no interface eth0" in runtime.call("CHECK")["msg"]
    refused = runtime.call("ADD", ips=["10.250.0.1"])
    assert "10.250.0.1" in refused["msg"]
    assert "eth0" not in runtime.inside("ip", "link")
