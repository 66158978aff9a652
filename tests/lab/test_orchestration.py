"""What the scheduler does beyond Docker's, from stack files and with real engines."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support.docker.docker_clients import DockerLab, docker_lab
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

HOSTS = ("m1", "w1")
IDLE = "trap 'exit 0' TERM; sleep 1000 & wait"


@pytest.fixture(scope="module")
def cluster() -> Iterator[DockerLab]:
    with docker_lab("orch", *HOSTS) as hosts:
        hosts.form(*HOSTS)
        yield hosts


@pytest.fixture
def hosts(cluster: DockerLab) -> Iterator[DockerLab]:
    """Both nodes are active, and the stack ``app`` does not exist."""
    yield cluster
    cluster.docker("m1", "stack", "rm", "app")
    for host in HOSTS:
        set_availability(cluster, host, "active")
    for host in HOSTS:
        cluster.until(host, ["ps", "-q"], "")


def deploy_command(folder: Path, services: dict[str, Any], **others: Any) -> list[str]:
    services = {name: {"image": "busybox", **service} for name, service in services.items()}
    file = folder / "stack.yml"
    file.write_text(json.dumps({"version": "3.8", "services": services, **others}))
    return ["stack", "deploy", "--resolve-image", "never", "-c", str(file), "app"]


def swarm(hosts: DockerLab, *words: str) -> str:
    """Run a command that must succeed, and return both output streams."""
    result = hosts.lab.run("m1", "swarm", *words)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def set_availability(hosts: DockerLab, host: str, availability: str) -> str:
    return swarm(hosts, "node", "update", "--availability", availability, host)


def tasks(hosts: DockerLab, service: str, form: str) -> list[str]:
    words = ("service", "ps", service, "--no-trunc", "--format", form)
    return hosts.docker("m1", *words).splitlines()


def logs(hosts: DockerLab, service: str) -> str:
    """Return what there is so far; the command fails while a node does not listen."""
    return hosts.lab.run("m1", "docker", "service", "logs", "--raw", service).stdout


def running_on(hosts: DockerLab, service: str) -> list[str]:
    rows = tasks(hosts, service, "{{.Node}} {{.CurrentState}}")
    return sorted(row.split()[0] for row in rows if " Running " in row)


def test_a_replica_stays_with_its_data(hosts: DockerLab, tmp_path: Path) -> None:
    def deploy(labels: dict[str, str]) -> str:
        script = f"printf x >>/data/starts; echo starts=$$(cat /data/starts); {IDLE}"
        db = {"command": ["sh", "-c", script], "volumes": ["data:/data"]}
        services = {"db": db | {"deploy": {"labels": labels}}}
        return swarm(hosts, *deploy_command(tmp_path, services, volumes={"data": {}}))

    def has_logged(line: str) -> bool:
        return line in logs(hosts, "app_db").splitlines()

    def wait_for_the_node() -> None:
        assert "app_db is sticky" in set_availability(hosts, "w1", "drain")
        reason = "waiting for node w1, which has this slot's data and is drained"
        eventually(lambda: reason in "".join(tasks(hosts, "app_db", "{{.Error}}")), True)
        eventually(lambda: running_on(hosts, "app_db"), [])

    set_availability(hosts, "m1", "pause")
    deploy({})
    eventually(lambda: has_logged("starts=x"), True)
    set_availability(hosts, "m1", "active")
    eventually(lambda: swarm(hosts, "service", "homes", "-q", "app_db"), "app_db.1\n")

    rehearsal = swarm(hosts, "node", "update", "--availability=drain", "--dry-run", "w1")
    assert "app_db.1 wait its data is on this node" in " ".join(rehearsal.split())
    wait_for_the_node()
    hosts.docker("m1", "service", "rm", "app_db")
    homes = swarm(hosts, "service", "homes", "--format={{.Name}} {{.Node}} {{.Status}}", "app_db")
    assert homes == "app_db.1 w1 node is drained; the service was removed\n"
    deploy({})
    eventually(lambda: "waiting for node w1" in "".join(tasks(hosts, "app_db", "{{.Error}}")), True)
    set_availability(hosts, "w1", "active")
    eventually(lambda: has_logged("starts=xx"), True)
    eventually(lambda: running_on(hosts, "app_db"), ["w1"])

    wait_for_the_node()
    swarm(hosts, "service", "release", "app_db.1", "--to", "m1", "--force")
    eventually(lambda: running_on(hosts, "app_db"), ["m1"])
    deploy({"overswarm.sticky": "false"})
    assert swarm(hosts, "service", "homes", "-q", "app_db") == ""


@pytest.mark.release
def test_changed_files_are_deployed_and_rolled_back(hosts: DockerLab, tmp_path: Path) -> None:
    def command(version: int, labels: dict[str, str]) -> list[str]:
        files = {}
        for kind in ("config", "secret"):
            (tmp_path / kind).write_text(f"{kind} {version} ")
            files[f"{kind}s"] = {kind: {"file": str(tmp_path / kind), "labels": labels}}
        policies = {"update_config": {"monitor": "1ms"}, "rollback_config": {"monitor": "1s"}}
        web = {
            "command": ["sh", "-c", IDLE],
            "configs": ["config"],
            "secrets": ["secret"],
            "environment": {"VERSION": str(version)},
            "deploy": policies | {"placement": {"constraints": ["node.hostname==w1"]}},
        }
        job = web | {"deploy": {"mode": "replicated-job", "replicas": 0}}
        return deploy_command(tmp_path, {"web": web, "job": job}, **files)

    def contents() -> list[str]:
        script = "cat /config /run/secrets/secret; echo $VERSION"
        return [
            hosts.lab.run("w1", "docker", "exec", container, "sh", "-c", script).stdout.strip()
            for container in hosts.docker("w1", "ps", "-q").split()
        ]

    hosts.docker("m1", *command(1, {}))
    first = hosts.docker("m1", "config", "ls", "-q")
    eventually(contents, ["config 1 secret 1 1"])
    refusal = hosts.refusal("m1", *command(2, {}))
    assert "only updates to Labels are allowed" in refusal
    assert "overswarm.updatable=true" in refusal

    hosts.docker("m1", *command(2, {"overswarm.updatable": "true"}))
    eventually(contents, ["config 2 secret 2 2"])
    assert hosts.docker("m1", "config", "ls", "--format", "{{.Name}}") == "app_config"
    hosts.docker("m1", "service", "rollback", "-d", "app_web")
    eventually(contents, ["config 1 secret 1 1"])

    hosts.docker("m1", "service", "rollback", "-d", "app_job")
    specs = "{{json .Spec.TaskTemplate.ContainerSpec}}"
    web, job = hosts.docker("m1", "service", "inspect", "-f", specs, "app_web", "app_job").split(
        "\n"
    )
    assert job == web

    for kind in ("config", "secret"):
        emptied = command(2, {"overswarm.updatable": "true"})
        (tmp_path / kind).write_text("")
        assert f"the file of app_{kind} is empty" in hosts.refusal("m1", *emptied)

    (tmp_path / "config").write_text("config 3 ")
    swarm(hosts, "config", "update", "app_config", str(tmp_path / "config"))
    eventually(contents, ["config 3 secret 1 1"])
    hosts.docker("m1", "service", "rm", "app_web", "app_job")
    eventually(lambda: hosts.lab.run("m1", "docker", "config", "inspect", first).returncode, 1)


@pytest.mark.release
def test_a_drain_fails_no_request_and_a_rebalance_refills_the_node(
    hosts: DockerLab, tmp_path: Path
) -> None:
    server = "mkdir -p /srv; hostname >/srv/index.html; trap 'exit 0' TERM; httpd -f -h /srv & wait"
    web = {
        "command": ["sh", "-c", server],
        "hostname": "{{.Node.Hostname}}",
        "ports": ["8088:80"],
        "deploy": {"update_config": {"order": "start-first", "monitor": "1s"}},
    }
    set_availability(hosts, "m1", "pause")
    hosts.docker("m1", *deploy_command(tmp_path, {"web": web}))
    url = f"http://{hosts.lab.state.require('m1').address}:8088/"
    hosts.until_served("m1", url, "w1\n")
    set_availability(hosts, "m1", "active")

    answers, stop = tmp_path / "answers", tmp_path / "stop"
    answers.touch()
    client = (
        f"until [ -e {stop} ]; do wget -T20 -t1 -qO- {url} || echo failed; sleep 0.05; "
        f"done >{answers}"
    )
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(hosts.lab.run, "m1", "sh", "-c", client, timeout=300)
        try:
            eventually(lambda: "w1" in answers.read_text(), True)
            set_availability(hosts, "w1", "drain")
            eventually(lambda: running_on(hosts, "app_web"), ["m1"])
            eventually(lambda: answers.read_text().split()[-10:], ["m1"] * 10)
        finally:
            stop.touch()
        load.result()
    assert set(answers.read_text().split()) == {"m1", "w1"}

    hosts.docker("m1", "service", "scale", "-d", "app_web=2")
    eventually(lambda: running_on(hosts, "app_web"), ["m1", "m1"])
    set_availability(hosts, "w1", "active")
    rebalance = ("service", "rebalance", "app_web")
    assert swarm(hosts, *rebalance, "--dry-run") == "app_web.2 would move from m1 to w1\n"
    assert "app_web.2 moves from m1 to w1" in swarm(hosts, *rebalance, "--detach=false")
    eventually(lambda: running_on(hosts, "app_web"), ["m1", "w1"])
    assert "is balanced" in swarm(hosts, *rebalance)


def test_a_job_runs_on_its_schedule(hosts: DockerLab, tmp_path: Path) -> None:
    def status() -> dict[str, Any]:
        return json.loads(hosts.docker("m1", "service", "inspect", "app_tick"))[0]["JobStatus"]

    labels = {"overswarm.schedule": "0 0 29 2 *", "overswarm.schedule.timezone": "Asia/Tokyo"}
    policy = {"condition": "none"}
    tick = {
        "command": ["echo", "tock"],
        "deploy": {"mode": "replicated-job", "labels": labels, "restart_policy": policy},
    }
    hosts.docker("m1", *deploy_command(tmp_path, {"tick": tick}), "--detach=false")
    assert "-02-28T15:00:00" in status()["NextExecution"]
    assert "LastExecution" not in status()

    swarm(hosts, "service", "update", "--schedule", "*/5 * * * * *", "app_tick")
    eventually(lambda: status()["JobIteration"].get("Index", 0) >= 1, True)
    eventually(lambda: status()["LastResult"], "completed")
    eventually(lambda: "tock" in logs(hosts, "app_tick"), True)
    shown = " ".join(swarm(hosts, "service", "inspect", "--pretty", "app_tick").split())
    assert "Last result: completed Next run: 2" in shown

    update = ("service", "update", "--detach=false", "app_tick")
    assert "schedule is paused" in swarm(hosts, *update, "--schedule-paused")
    hanging = ("--force", "--schedule-timeout=1s", "--stop-signal=KILL", "--args=sleep 1000")
    result = hosts.lab.run("m1", "swarm", *update, *hanging)
    assert result.returncode == 1
    assert "it exceeded its time limit of 1s" in result.stderr
    shown = " ".join(swarm(hosts, "service", "inspect", "--pretty", "app_tick").split())
    assert "Next run: paused Last success: 2" in shown
    assert "app_tick resumes" in swarm(hosts, *deploy_command(tmp_path, {"tick": tick}))
