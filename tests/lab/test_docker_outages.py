"""What stock ``docker`` can still do while a node or the managers' quorum is away."""

from __future__ import annotations

import json
import shutil
import time

import pytest
from support.docker.docker_clients import docker_lab
from support.docker.mixed import engines_in
from support.lab.majority import await_lock, await_managers
from support.lab.releases import LAST, Release, downgrade
from support.waiting import eventually

from swarmctl.lab.engine import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

STACK = """
version: "3.8"
services:
  web:
    image: busybox
    command: sh -c "cat /page >/www/index.html; exec httpd -f -h /www"
    stop_grace_period: 1s
    networks: [back]
    secrets: [{source: page, target: /page}]
    labels: {generation: GENERATION}
    deploy: {mode: global, endpoint_mode: dnsrr}
networks: {back: {attachable: true, ipam: {config: [{subnet: 10.54.0.0/28}]}}}
secrets: {page: {file: ./page}}
"""
SCAN = "for n in $(busybox seq 2 14); do busybox timeout 5 wget -qO- 10.54.0.$n & done; wait"
CUT = """table inet cut {
    chain outgoing { type filter hook output priority 0; tcp dport 2377 drop; }
    chain incoming { type filter hook input priority 0; tcp sport 2377 drop; }
}"""


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("away", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        yield hosts


def redeploy_while_cut_off(hosts, folder, engines):
    """Redeploy a stack while its workers still run the old tasks, with working tunnels."""
    workers = [host for host in engines if host != "m1"]

    def deploy(generation):
        (folder / "page").write_text(f"{generation}\n")
        (folder / "stack.yml").write_text(STACK.replace("GENERATION", generation))
        file = str(folder / "stack.yml")
        hosts.docker("m1", "stack", "deploy", "--resolve-image", "never", "-c", file, "shop")

    def containers(host, generation):
        return engines[host].docker("ps", "-q", f"--filter=label=generation={generation}").split()

    def pages(host, generation):
        """Return the pages that a task gets from all addresses of its subnet."""
        found = containers(host, generation)
        return engines[host].attempt("exec", *found[:1], "sh", "-c", SCAN).stdout.split()

    def nft(*words):
        for host in workers:
            assert hosts.lab.run(host, "nft", *words).returncode == 0

    deploy("old")
    replicas = f"{len(engines)}/{len(engines)}"
    hosts.until("m1", ["stack", "services", "shop", "--format", "{{.Replicas}}"], replicas)
    eventually(lambda: pages("m1", "old"), ["old"] * len(engines))
    nft(CUT)
    try:
        hosts.docker("m1", "stack", "rm", "--detach=false", "shop")
        deploy("new")
        eventually(lambda: pages("m1", "new"), ["new"])
        # Give every address that an old task knows to a server on the new network.
        server = ("busybox", "sh", "-c", "echo new >index.html; exec httpd -f")
        for number in range(2 * len(engines) - 1):
            flags = ("-d", "--rm", "--name", f"filler{number}", "--network", "shop_back")
            hosts.docker("m1", "run", *flags, *server)
        eventually(lambda: pages("m1", "new"), ["new"] * 2 * len(engines))
        for host in workers:
            assert set(pages(host, "old")) == {"old"}
        hosts.docker("m1", "rm", "-f", *(f"filler{n}" for n in range(2 * len(engines) - 1)))
    finally:
        nft("delete table inet cut")
    for host in engines:
        eventually(lambda host=host: containers(host, "old"), [])
        eventually(lambda host=host: pages(host, "new"), ["new"] * len(engines))
    hosts.docker("m1", "stack", "rm", "--detach=false", "shop")
    for engine in engines.values():
        listing = ("network", "ls", "-q", "--filter=name=shop")
        eventually(lambda engine=engine, listing=listing: engine.docker(*listing), "")


def test_a_stack_with_a_fixed_subnet_is_redeployed_without_a_node(hosts, tmp_path):
    redeploy_while_cut_off(hosts, tmp_path, hosts.engines)


def test_the_returning_nodes_run_the_last_release_and_docker(tmp_path):
    release = Release.extract(LAST, tmp_path / "release")
    with docker_lab("back", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        downgrade(hosts.lab, "w1", release)
        with engines_in(hosts.lab, ("d1",), tmp_path) as engines:
            engines["d1"].docker("tag", IMAGE, "busybox")
            manager = hosts.lab.state.require("m1").address
            token = hosts.lab.tokens("m1")["worker"]
            engines["d1"].docker("swarm", "join", "--token", token, f"{manager}:2377")
            hosts.lab.await_ready("m1", 3)
            redeploy_while_cut_off(hosts, tmp_path, {**hosts.engines, **engines})


def use_local_objects(hosts, folder, outage):
    """Use the engine of m1, whose swarm is unavailable with the message ``outage``."""

    def docker(command):
        return hosts.docker("m1", *command.split())

    docker("network create plain")
    docker("network create unused")
    assert {"bridge", "plain"} <= set(docker("network ls --format {{.Name}}").split())
    assert docker("network inspect -f {{.Driver}} plain") == "bridge"
    docker("run -d --name lone -v kept:/data busybox sleep 600")
    docker("network connect plain lone")
    assert docker("ps --filter network=plain --format {{.Names}}") == "lone"
    assert "unused" in docker("network ls --filter dangling=true")
    assert docker("network prune -f").split()[2:] == ["unused"]
    docker("network disconnect plain lone")
    docker("rm -f lone")
    docker("network rm plain")
    docker("volume rm kept")
    docker("system df")
    period = f"--since 10m --until {time.time():.6f}"
    events = docker(f"events {period} --filter network=plain --format={{{{.Action}}}}")
    assert events.split()[-4:] == ["create", "connect", "disconnect", "destroy"]
    assert "not found" in hosts.refusal("m1", "network", "inspect", "plain")
    # Nothing pretends to know or to change the swarm's networks.
    assert outage in hosts.refusal("m1", "network", "rm", "shared")
    assert outage in hosts.lab.run("m1", "swarm", "network", "ls").stderr
    if shutil.which("docker-compose") is None:
        pytest.fail("install Docker Compose: deploy/packages.sh compose")
    file = folder / "compose.yml"
    file.write_text('{version: "3", services: {web: {image: busybox, command: sleep 600}}}')
    for words in (("up", "-d"), ("down", "-t", "0")):
        result = hosts.lab.run("m1", "docker-compose", "-p", "plain", "-f", str(file), *words)
        assert result.returncode == 0, result.stderr
    assert "plain" not in docker("network ls")
    return json.loads(docker("info --format json"))["Swarm"]


def test_the_engine_works_on_a_manager_without_a_quorum_and_on_a_locked_one(hosts, tmp_path):
    lab = hosts.lab
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "shared")
    hosts.docker("m1", "swarm", "update", "--autolock")
    key = hosts.docker("m1", "swarm", "unlock-key", "-q")

    def unlock(host):
        hosts.until(host, ["info", "-f", "{{.Swarm.LocalNodeState}}"], "locked")
        hosts.docker(host, "swarm", "unlock", stdin=key)

    await_lock(lab, "m1", locked=True)
    lab.kill("m1")
    lab.start("m1")
    assert use_local_objects(hosts, tmp_path, "unlock")["LocalNodeState"] == "locked"
    unlock("m1")
    lab.await_ready("m1", 2)
    hosts.docker("m1", "swarm", "update", "--autolock=false")

    hosts.docker("m1", "node", "promote", "w1")
    await_managers(lab, "m1", 2)
    lab.pause("w1")
    try:
        outage = "does not have a leader"
        eventually(lambda: lab.run("m1", "docker", "node", "ls").stderr, lambda e: outage in e)
        assert outage in use_local_objects(hosts, tmp_path, outage)["Error"]
    finally:
        lab.resume("w1")
    await_managers(lab, "m1", 2)
    hosts.docker("m1", "node", "demote", "w1")
    await_managers(lab, "m1", 1)
    hosts.until("w1", ["info", "-f", "{{.Swarm.ControlAvailable}}"], "false")
    lab.await_ready("m1", 2)
    hosts.docker("m1", "network", "rm", "shared")
