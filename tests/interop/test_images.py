"""Services from images on our own nodes, with a stock engine beside each daemon."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.waiting import eventually

from swarmctl.lab.engine import IMAGE, DockerEngine, destroy_engines, start_engines
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.interop, pytest.mark.long, pytest.mark.release]

WHO = (
    "busybox mkdir -p /tmp/cgi-bin && cd /tmp && "
    "printf '#!/bin/sh\\necho\\necho $(hostname) $REMOTE_ADDR\\n' >cgi-bin/who && "
    "busybox chmod +x cgi-bin/who && "
    "exec httpd -f -p 8080"
)
"""A web server whose page /cgi-bin/who names the container and its client."""


@dataclass(frozen=True, slots=True)
class Fleet:
    """A cluster with an engine beside every daemon."""

    cluster: Cluster
    engines: dict[str, DockerEngine]

    def create(self, name: str, *words: str) -> None:
        self.cluster.swarm("m1", "service", "create", "--name", name, *words)

    def tasks(self, service: str, *filters: str) -> list[tuple[str, str, str]]:
        """Node, state and error of a service's tasks, the newest first."""
        words = ("service", "ps", "--no-trunc", *filters, "--format", "json", service)
        rows = map(json.loads, self.cluster.swarm("m1", *words).splitlines())
        return [(row["Node"], row["CurrentState"].split()[0], row["Error"]) for row in rows]

    def await_tasks(self, service: str, *expected: tuple[str, str], seconds: float = 60) -> None:
        """Wait until the wanted tasks are on these nodes, in these states."""
        seen: list[Any] = []

        def reached() -> bool:
            seen[:] = self.tasks(service, "--filter", "desired-state=running")
            return sorted(each[:2] for each in seen) == sorted(expected)

        wait_until(reached, seconds=seconds, what=lambda: f"{service}: {seen}")

    def containers(self, host: str, service: str) -> list[str]:
        """The names of a service's containers on a host."""
        names = self.engines[host].docker("ps", "-a", "--format", "{{.Names}}").split()
        return [name for name in names if name.startswith(f"{service}.")]

    def remove(self, service: str) -> None:
        """Remove a service; nothing of it stays on any host."""
        self.cluster.swarm("m1", "service", "rm", service)
        for host, engine in self.engines.items():
            wait_until(
                lambda engine=engine: f"{service}." not in engine.docker("ps", "-a"),  # type: ignore[misc]
                seconds=40,
                what=lambda engine=engine: engine.docker("ps", "-a"),  # type: ignore[misc]
            )
            state = self.cluster.lab.state
            for left in (state.run_dir(host) / "task-netns", state.state_dir(host) / "tasks"):
                wait_until(
                    lambda left=left: not list(left.glob("*")),  # type: ignore[misc]
                    seconds=10,
                    what=lambda left=left: f"{list(left.glob('*'))} stay",  # type: ignore[misc]
                )


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with engine_lab("image") as lab:
        lab.up(managers=1, workers=1)
        lab.add_bare("user")
        engines = start_engines(lab, ("m1", "w1"))
        try:
            cluster = Cluster(lab)
            for host in engines:  # tasks go only where managers know of an engine
                wait_until(
                    lambda host=host: '"container"' in cluster.swarm("m1", "node", "inspect", host),  # type: ignore[misc]
                    seconds=30,
                    what=f"{host} does not report its engine",
                )
            yield Fleet(cluster, engines)
        finally:
            destroy_engines(engines.values())


def test_a_published_image_answers_on_every_node_and_sees_its_client(fleet: Fleet) -> None:
    lab = fleet.cluster.lab
    fleet.cluster.network("blue")
    fleet.create(
        *("web", "--image", IMAGE, "--replicas", "4", "-p", "8080:8080", "--network", "blue"),
        *("--hostname", "{{.Node.Hostname}}-{{.Task.Slot}}", "--", "sh", "-c", WHO),
    )
    fleet.await_tasks("web", *[(host, "Running") for host in ("m1", "w1") for _ in range(2)])
    client = lab.state.hosts["user"].address
    answers: set[str] = set()

    def all_answered() -> bool:
        for host in ("m1", "w1"):
            url = f"http://{lab.state.hosts[host].address}:8080/cgi-bin/who"
            answer = lab.run("user", "curl", "-sS", "-m", "3", url).stdout.strip()
            if answer:  # none until gossip has told each node of the other's tasks
                answers.add(answer.replace("[::ffff:", "").rstrip("]"))  # of a socket for IPv6, too
        return len(answers) >= 4

    wait_until(all_answered, seconds=60, what=lambda: str(answers))
    assert {answer.split()[1] for answer in answers} == {client}
    assert {answer.split()[0].split("-")[0] for answer in answers} == {"m1", "w1"}
    inside = fleet.containers("w1", "web")[0]
    page = fleet.engines["w1"].docker("exec", inside, "wget", "-qO-", "http://web:8080/cgi-bin/who")
    assert page.startswith(("m1-", "w1-"))
    fleet.remove("web")
    fleet.cluster.remove_network("blue")


def test_containers_have_what_the_options_say(fleet: Fleet) -> None:
    fleet.create(
        *("tight", "--image", IMAGE, "--constraint", "node.hostname==w1", "--limit-memory", "32m"),
        *(
            "--limit-cpu",
            "0.5",
            "--limit-pids",
            "40",
            "--read-only",
            "--user",
            "7:8",
            "--env",
            "A=b",
        ),
        *("--mount", "type=volume,source=data,target=/data", "--stop-signal", "KILL"),
        *("--cap-drop", "ALL", "--host", "peer:192.0.2.9", "--", "sleep", "1000"),
    )
    fleet.await_tasks("tight", ("w1", "Running"))
    engine = fleet.engines["w1"]
    (name,) = fleet.containers("w1", "tight")
    (found,) = json.loads(engine.docker("inspect", name))
    host, config = found["HostConfig"], found["Config"]
    assert (host["Memory"], host["PidsLimit"]) == (32 << 20, 40)
    assert host["CpuQuota"] / host["CpuPeriod"] == 0.5
    assert host["ReadonlyRootfs"]
    assert host["CapDrop"] == ["ALL"]
    assert (config["User"], config["StopSignal"]) == ("7:8", "KILL")
    assert "A=b" in config["Env"]
    assert [each["Destination"] for each in found["Mounts"]] == ["/data"]
    assert "192.0.2.9" in engine.docker("exec", name, "cat", "/etc/hosts")
    fleet.remove("tight")


def test_nobody_connects_before_a_task_is_healthy_and_a_sick_one_is_replaced(fleet: Fleet) -> None:
    fleet.cluster.network("ward")
    fleet.create(
        *("sick", "--image", IMAGE, "--network", "ward", "--constraint", "node.hostname==w1"),
        *("--health-cmd", "cat /www/well", "--health-interval", "1s", "--health-retries", "2"),
        *("--health-start-period", "120s", "--restart-delay", "1s", "--stop-grace-period", "1s"),
        *("--", "httpd", "-f", "-p", "8080", "-h", "/www"),
    )
    fleet.await_tasks("sick", ("w1", "Starting"))
    url = "http://sick:8080/"
    assert fleet.cluster.fetch("m1", "ward", url, timeout=1).returncode != 0
    (first,) = fleet.containers("w1", "sick")
    heal = ("exec", first, "sh", "-c", "echo >/www/well")
    eventually(lambda: fleet.engines["w1"].attempt(*heal).returncode, 0)  # it may not run yet
    fleet.await_tasks("sick", ("w1", "Running"))
    fleet.cluster.eventually_fetches("m1", "ward", url)
    fleet.engines["w1"].docker("exec", first, "busybox", "rm", "/www/well")
    wait_until(
        lambda: any("unhealthy" in error for *_, error in fleet.tasks("sick")),
        seconds=60,
        what=lambda: str(fleet.tasks("sick")),
    )
    fleet.await_tasks("sick", ("w1", "Starting"))
    fleet.remove("sick")
    fleet.cluster.remove_network("ward")


def test_tasks_survive_the_agent_and_are_replaced_after_the_engine(fleet: Fleet) -> None:
    fleet.cluster.network("calm")
    fleet.create(
        *("calm", "--image", IMAGE, "--replicas", "2", "--network", "calm"),
        *("--stop-grace-period", "1s", "--", "httpd", "-f", "-p", "8080", "-h", "/www"),
    )
    fleet.await_tasks("calm", ("m1", "Running"), ("w1", "Running"))
    before = fleet.containers("w1", "calm")
    fleet.cluster.lab.kill("w1")
    fleet.cluster.lab.start("w1")
    fleet.cluster.lab.await_ready("m1", 2)
    fleet.await_tasks("calm", ("m1", "Running"), ("w1", "Running"))
    assert fleet.containers("w1", "calm") == before
    fleet.cluster.eventually_fetches("w1", "calm", "http://calm:8080/")
    engine = fleet.engines["w1"]
    engine.stop(signal.SIGTERM)
    engine.start()
    wait_until(
        lambda: (
            # Shutdown if the agent has noticed the outage, and else Failed.
            any(state != "Running" and error for _, state, error in fleet.tasks("calm"))
        ),
        seconds=60,
        what=lambda: str(fleet.tasks("calm")),
    )
    running = ("--filter", "desired-state=running")  # on m1 if that was faster than the engine
    wait_until(
        lambda: [state for _, state, _ in fleet.tasks("calm", *running)] == ["Running"] * 2,
        seconds=60,
        what=lambda: str(fleet.tasks("calm")),
    )
    fleet.remove("calm")
    fleet.cluster.remove_network("calm")


def test_ends_are_reported_with_their_reasons(fleet: Fleet) -> None:
    """A task without a network of ours is on the engine's own."""
    once = ("--image", IMAGE, "--restart-condition", "none")
    for name, words, state, reason in (
        ("well", ("sh", "-c", "ip addr show eth0"), "Complete", ""),
        ("ill", ("sh", "-c", "exit 7"), "Failed", "non-zero exit (7)"),
        ("lost", ("/no/such/command",), "Failed", "no such file"),
    ):
        fleet.create(name, *once, "--", *words)
        wait_until(
            lambda name=name, state=state: [each[1] for each in fleet.tasks(name)] == [state],  # type: ignore[misc]
            seconds=40,
            what=lambda name=name: str(fleet.tasks(name)),  # type: ignore[misc]
        )
        assert reason in fleet.tasks(name)[0][2]
        fleet.remove(name)
    fleet.create("absent", "--image", "overswarm/absent", "--restart-condition", "none")
    wait_until(
        lambda: [each[1] for each in fleet.tasks("absent")] == ["Rejected"],
        seconds=60,
        what=lambda: str(fleet.tasks("absent")),
    )
    assert "cannot pull the image overswarm/absent" in fleet.tasks("absent")[0][2]
    fleet.remove("absent")


@pytest.mark.parametrize("label", ["overswarm.sticky=true", "overswarm.address.1=10.77.0.50"])
def test_a_task_keeps_its_port_and_address_until_the_new_image_is_there(fleet, label):
    def swarm(*words):
        return fleet.cluster.swarm("m1", *words).strip()

    def update(*options, outcome):
        swarm("service", "update", *options, "kept")
        inspect = ("service", "inspect", "--format", "{{.UpdateStatus.State}}", "kept")
        wait_until(
            lambda: swarm(*inspect) == outcome, seconds=90, what=lambda: str(fleet.tasks("kept"))
        )

    def container():
        return fleet.engines["w1"].docker("ps", "-q", "--filter", "name=kept.1").strip()

    swarm("network", "create", "--subnet", "10.77.0.0/24", "fixed")
    fleet.create(
        *("kept", "--image", IMAGE, "--network", "fixed", "--label", label),
        *("-p", "8071:8080", "-p", "mode=host,published=8072,target=8080"),
        *("--constraint", "node.hostname==w1", "--stop-grace-period", "1s"),
        *("--update-failure-action", "rollback", "--update-monitor", "1s", "--", "sh", "-c", WHO),
    )
    fleet.await_tasks("kept", ("w1", "Running"))
    first = container()
    update("--image", "127.0.0.1:1/missing", outcome="rollback_completed")
    assert container() == first
    update("--env-add", "RELEASE=2", outcome="completed")
    assert container() not in {"", first}
    assert "10.77.0." in fleet.engines["w1"].docker("exec", container(), "busybox", "ip", "addr")
    fleet.remove("kept")
    swarm("network", "rm", "fixed")
