"""The ``stats`` commands and the tasks' metrics, compared with ``docker stats`` on real engines."""

from __future__ import annotations

import json

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.docker.docker_clients import docker_lab
from support.docker.stats import numbers
from support.waiting import eventually

from swarmctl.lab.processes import METRICS_PORT

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STACK = """
version: "3.8"
x-common: &common {image: busybox, stop_signal: KILL}
services:
  busy:
    <<: *common
    command: sh -c 'head -c 20971520 /dev/zero > /dev/shm/held;
      until ping -c 1 -W 1 -s 60000 tasks.phoenix; do sleep 0.2; done; while :; do :; done'
    deploy:
      placement: {constraints: [node.hostname==w1]}
      resources: {limits: {cpus: "0.1", memory: 64M}}
  phoenix:
    <<: *common
    command: sh -c '[ -e /data/seen ] && exec sleep 999; touch /data/seen; false'
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname==m1]}, restart_policy: {delay: 100ms}}
  unready:
    <<: *common
    command: sleep 999
    healthcheck: {test: [CMD, "false"], interval: 10m}
    networks: [outside]
volumes: {data: {}}
networks: {outside: {name: host, external: true}}
"""


def stats(hosts, *words):
    """Return the rows of a ``stats`` command by name."""
    result = hosts.lab.run("m1", "swarm", *words, "--no-stream", "--format", "json")
    assert result.returncode == 0, result.stderr
    return {row["Name"]: row for row in map(json.loads, result.stdout.splitlines())}


def metrics(hosts, host, service):
    url = f"http://{hosts.lab.state.require(host).address}:{METRICS_PORT}/metrics"
    scrape = hosts.lab.run(host, "wget", "-O-", url)
    assert scrape.returncode == 0, scrape.stderr
    families = text_string_to_metric_families(scrape.stdout)
    return {
        sample.name.removeprefix("overswarm_task_"): sample.value
        for family in families
        for sample in family.samples
        if sample.name.startswith("overswarm_task_") and sample.labels["service"] == service
    }


def test_the_figures_agree_with_docker_stats(docker_cluster) -> None:
    hosts = docker_cluster
    hosts.docker("m1", "stack", "deploy", "--resolve-image=never", "-c", "-", "load", stdin=STACK)
    plain = ("--name=plain", "--detach", "--limit-memory=32M", "--", "sleep", "999")
    assert hosts.lab.run("m1", "swarm", "service", "create", *plain).returncode == 0

    def is_loaded(rows):
        return (
            len(rows) == 4
            and all(row["PIDs"].isdecimal() for row in rows.values())
            and rows["load_busy.1"]["PIDs"] == "1"
            and rows["load_phoenix.1"]["Restarts"] == "1"
            and numbers(rows["load_busy.1"]["CPUPerc"]) == [pytest.approx(10, abs=2)]
        )

    rows = eventually(lambda: stats(hosts, "service", "stats"), is_loaded, seconds=40)
    busy = rows["load_busy.1"]
    assert (busy["Node"], busy["CPULimit"], busy["Restarts"]) == ("w1", "10%", "0")
    assert numbers(busy["MemUsage"]) == [pytest.approx(21 * 2**20, rel=0.1), 64 * 2**20]
    assert rows["load_phoenix.1"]["CPUPerc"] == "0.00%"
    assert rows["plain.1"]["MemUsage"].endswith("iB / 32MiB")
    unready = rows["load_unready.1"]
    assert (unready["State"], unready["NetIO"]) == ("starting", "unknown"), "on the host's network"

    def agrees(docker):
        assert docker["MemUsage"].endswith(" / 64MiB")
        return numbers(docker["CPUPerc"]) == pytest.approx(numbers(busy["CPUPerc"]), abs=3)

    query = ("stats", "--no-stream", "--format", "{{json .}}", busy["ID"])
    docker = eventually(lambda: json.loads(hosts.docker("w1", *query)), agrees, seconds=30)
    project = stats(hosts, "compose", "-p", "load", "stats", "busy")
    assert list(project) == ["load-busy-1"]
    assert project["load-busy-1"].keys() >= docker.keys()
    for field in ("MemUsage", "MemPerc", "NetIO", "BlockIO"):
        ours, theirs = numbers(project["load-busy-1"][field]), numbers(docker[field])
        assert ours == pytest.approx(theirs, rel=0.05), field
    assert docker["PIDs"] == "1"

    scraped = eventually(lambda: metrics(hosts, "w1", "load_busy"), lambda it: "pids" in it)
    assert (scraped["cpu_limit_cores"], scraped["memory_limit_bytes"]) == (0.1, 64 * 2**20)
    assert scraped["memory_bytes"] == pytest.approx(numbers(docker["MemUsage"])[0], rel=0.05)
    traffic = [scraped["received_bytes_total"], scraped["sent_bytes_total"]]
    assert traffic == pytest.approx(numbers(docker["NetIO"]), rel=0.05)
    assert metrics(hosts, "m1", "load_phoenix")["restarts"] == 1
    on_worker = {name for name, row in rows.items() if row["Node"] == "w1"}
    assert stats(hosts, "node", "stats", "w1").keys() == on_worker


@pytest.mark.release
def test_an_unreachable_node_is_unknown() -> None:
    with docker_lab("stats", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        each = ("--name=each", "--mode=global", "--", "sleep", "999")
        assert hosts.lab.run("m1", "swarm", "service", "create", *each).returncode == 0
        assert stats(hosts, "compose", "-p", "absent", "stats") == {}
        refused = hosts.lab.run("w1", "swarm", "service", "stats", "--no-stream")
        assert (refused.returncode, "manager" in refused.stderr) == (1, True)
        hosts.lab.pause("w1")
        form = "--format={{.Node}} {{.CPULimit}} {{.NetIO}}"
        result = hosts.lab.run("m1", "swarm", "service", "stats", "--no-stream", form)
        hosts.lab.resume("w1")
    assert result.stdout.splitlines() == ["m1 none 0B / 0B", "w1 unknown unknown"]
    assert result.stderr == "Warning: no figures from w1: its agent does not answer\n"
