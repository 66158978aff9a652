"""Data, workloads and client programs from earlier releases keep working."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.mesh_connections import open_connections
from support.lab.releases import (
    LAST,
    V0_1,
    V0_1_INITIAL,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    V0_10,
    V0_11,
    V0_12,
    Release,
    source_of,
    upgrade,
)

from swarmctl.lab.processes import processes_of, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(400)]

LOG_FORMATS = {
    V0_1_INITIAL: 0,
    V0_1: 0,
    V0_2: 1,
    V0_3: 2,
    V0_4: 3,
    V0_5: 4,
    V0_6: 4,
    V0_7: 4,
    V0_8: 4,
    V0_9: 4,
    V0_10: 4,
    V0_11: 4,
    V0_12: 4,
    LAST: 4,
}
"""The highest log format that the tests make each release write."""
EARLIER = (V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10, V0_11, V0_12)
"""The releases before the last one that have backups."""
NO_NEW_FORMAT = (V0_6, V0_9, V0_10)
"""These store the same formats as the releases before them."""

SERVER = (
    "--",
    "sh",
    "-c",
    "echo out; echo err >&2; exec /usr/bin/python3 -m http.server -d /etc 8000",
)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    return Release.extract(V0_1_INITIAL, tmp_path_factory.mktemp("release") / V0_1_INITIAL)


def stored(swarm, node_name: str = "w1") -> dict:
    """Return what the managers store, as far as every release shows it."""
    (service,) = json.loads(swarm("service", "inspect", "web"))
    (node,) = json.loads(swarm("node", "inspect", node_name))
    networks = json.loads(swarm("network", "inspect", "ingress", "blue"))
    return {
        "service": [
            service["ID"],
            service["Spec"]["Labels"],
            service["Spec"]["Mode"],
            service["Endpoint"]["VirtualIPs"],
        ],
        "ports": [port["PublishedPort"] for port in service["Endpoint"]["Ports"]],
        "tasks": running(swarm, "web"),
        "node": [node["ID"], node["Spec"]["Labels"]],
        "networks": [
            [each[key] for key in ("Id", "Labels", "Options", "EnableIPv6")]
            + each["IPAM"]["Config"]
            for each in networks
        ],
        "tokens": [swarm("join-token", "-q", role) for role in ("worker", "manager")],
        "root": swarm("ca"),
    }


def running(swarm, service: str) -> list[str]:
    lines = swarm("service", "ps", "--format", "{{.ID}} {{.CurrentState}}", service).splitlines()
    return sorted(line.split()[0] for line in lines if line.split()[1] == "Running")


def await_running(swarm, service: str, count: int) -> None:
    wait_until(
        lambda: len(running(swarm, service)) == count,
        seconds=60,
        what=lambda: swarm("service", "ps", "--no-trunc", service),
    )


@contextmanager
def background(lab, *command: str):
    argv, environment = lab.argv("m1", command)
    with subprocess.Popen(argv, env=environment) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.terminate()


def example(release: Release, lab, service: str) -> tuple[str, ...]:
    """Return the arguments for Python that run a release's example scheduler."""
    socket = lab.state.socket("m1").removeprefix("unix://")
    return (
        str(release.source / "deploy/examples/spread.py"),
        "--socket",
        socket,
        "--service",
        service,
        "--replicas",
        "2",
    )


def create_objects(release: Release, lab, node: str, *, replicas: int) -> None:
    """Store a network, a node's label, and a service with the settings that the release has."""
    old = partial(release.swarm, lab, "m1")
    log_format = LOG_FORMATS[release.commit]
    old("network", "create", "--attachable", "--ipv6", "--label", "a=b", "blue")
    old("node", "update", "--label-add", "zone=a", node)
    options = ["--name=web", f"--replicas={replicas}", "--network=blue", "-p8000", "-lx=y"]
    if log_format >= 1:
        old("network", "update", "--policy", "audit", "blue")
        options.append("--allow=8000 from any")
    if log_format >= 3:
        options.append("--label=overswarm.clients=192.0.2.0/24")
    if log_format >= 4:
        options += ["-p7000-7001:7000-7001", "-loverswarm.clients.7000-7001=192.0.2.0/25"]
    old("service", "create", *options, *SERVER)


def populate(release: Release, lab) -> dict:
    """Create a cluster with a release; return what it has stored."""
    old = partial(release.swarm, lab, "m1")
    lab.form(["m1", "w1"])
    assert source_of(lab, "m1") == source_of(lab, "w1") == release.source
    create_objects(release, lab, "w1", replicas=2)
    release.swarm(
        lab, "w1", "run", "-d", "--name", "box", "--network", "blue", "-p", "9000:8000", *SERVER
    )
    if release.commit == V0_1_INITIAL:  # it has no built-in scheduler
        with background(lab, *release.python, *example(release, lab, "web")):
            await_running(old, "web", 2)
    await_running(old, "web", 2)
    return stored(old)


def test_the_first_releases_state_containers_and_schedulers(first):
    with clean_lab("rel1") as lab:
        with first.daemons():
            lab.build(["m1", "w1"])
            before = populate(first, lab)
        first.swarm(lab, "w1", "run", "-d", "--name", "done", "--", "sh", "-c", "exit 3")
        cluster = Cluster(lab)
        manager, worker = partial(cluster.swarm, "m1"), partial(cluster.swarm, "w1")
        for host in ("m1", "w1", "w1"):  # adopted containers survive the next restart, too
            upgrade(lab, host)
        lab.await_ready("m1", 2)

        assert cluster.eventually_fetches("m1", "blue", "http://box:8000/hostname")
        assert stored(manager) == before
        assert worker("ps", "-a", "-f", "name=done", "--format", "{{.Status}}").startswith(
            "Exited (3)"
        )
        logs = cluster.attempt("w1", "logs", "box")
        assert logs.stdout.startswith("out\n")
        assert logs.stderr.startswith("err\n")
        assert "earlier release" in cluster.refused("w1", "exec", "box", "true", status=125)

        worker("rm", "-f", "box", "done")
        worker("run", "-d", "--name", "box", "--network", "blue", "-p", "9000:8000", *SERVER)
        manager("service", "rm", "web")
        wait_until(lambda: not shims(lab), seconds=60, what=lambda: f"shims remain: {shims(lab)}")

        # The old example against the current library, and the old command.
        for name, scheduler in (
            ("own", (sys.executable, *example(first, lab, "own"))),
            ("kept", ("swarm", "scheduler", "run", "--service", "kept")),
        ):
            manager(
                "service",
                "create",
                "--name",
                name,
                "--replicas",
                "2",
                "-l",
                "overswarm.scheduler=external",
                "sleep",
                "600",
            )
            with background(lab, *scheduler):
                await_running(manager, name, 2)


def shims(lab) -> list[int]:
    def is_shim(pid: int) -> bool:
        try:
            return b"agent.workload.shim" in Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError:
            return False

    return [pid for host in ("m1", "w1") for pid in processes_of(lab.state, host) if is_shim(pid)]


def use_scheduling(release: Release, lab, node: str, file: Path) -> None:
    """Store what changes the log to format 2: a home, a schedule and a retired config."""
    old = partial(release.swarm, lab, "m1")
    if LOG_FORMATS[release.commit] < 2:  # these labels meant nothing yet
        labels = ("-l", "overswarm.sticky=perhaps", "-l", "overswarm.schedule=never")
        old("service", "create", "--name", "db", "--replicas", "0", *labels, "sleep", "600")
        return
    file.write_text("first")
    old("config", "create", "--updatable", "conf", str(file))
    job = ("--mode", "replicated-job", "--schedule", "0 3 29 2 *", "--config", "conf")
    old("service", "create", "--name", "job", *job, "--image", "absent")
    file.write_text("second")
    old("config", "update", "conf", str(file))
    on_node = ("--constraint", f"node.hostname=={node}")
    old("service", "create", "--name", "db", "--sticky", *on_node, "--", "sleep", "600")
    await_running(old, "db", 1)


def check_scheduling(release: Release, swarm, node: str) -> None:
    if LOG_FORMATS[release.commit] < 2:
        swarm("service", "scale", "--detach", "db=1")
        return
    (job,) = json.loads(swarm("service", "inspect", "job"))
    assert job["JobStatus"]["NextExecution"].endswith("-02-29T03:00:00Z")
    for spec, content in ((job["PreviousSpec"], "first"), (job["Spec"], "second")):
        (config,) = spec["TaskTemplate"]["ContainerSpec"]["Configs"]
        assert content in swarm("config", "inspect", "--pretty", config["ConfigID"])
    assert node in swarm("service", "homes", "db")


@pytest.fixture
def backup(tmp_path):
    """The arguments of ``swarm backup`` and ``swarm restore``."""
    (tmp_path / "passphrase").write_text("correct horse battery\n")
    return str(tmp_path / "backup"), "--passphrase-file", str(tmp_path / "passphrase")


@pytest.mark.parametrize(
    "commit",
    [pytest.param(each, marks=[pytest.mark.release] * (each in NO_NEW_FORMAT)) for each in EARLIER],
)
def test_the_state_and_the_backup_of_a_single_manager_open(commit, backup, tmp_path):
    release = Release.extract(commit, tmp_path / commit)
    with clean_lab("rel3") as lab:
        with release.daemons():
            lab.build(["m1"])
        lab.form(["m1"])
        assert source_of(lab, "m1") == release.source
        old, new = partial(release.swarm, lab, "m1"), partial(Cluster(lab).swarm, "m1")
        create_objects(release, lab, "m1", replicas=0)
        use_scheduling(release, lab, "m1", tmp_path / "config")
        before = stored(old, "m1")
        old("backup", *backup)

        upgrade(lab, "m1")
        lab.await_ready("m1", 1)
        assert stored(new, "m1") == before
        check_scheduling(release, new, "m1")

        new("leave", "--force")
        new("restore", *backup)
        assert stored(new, before["node"][0]) == before
        check_scheduling(release, new, "m1")


@pytest.mark.parametrize(
    "commit", [*(pytest.param(commit, marks=pytest.mark.release) for commit in EARLIER), LAST]
)
def test_a_running_cluster_is_upgraded_and_restored(commit, backup, tmp_path):
    release = Release.extract(commit, tmp_path / commit)
    with clean_lab("rel2") as lab:
        with release.daemons():
            lab.build(["m1", "w1"])
            before = populate(release, lab)
        use_scheduling(release, lab, "w1", tmp_path / "config")
        release.swarm(lab, "m1", "backup", *backup)
        cluster = Cluster(lab)
        new = partial(cluster.swarm, "m1")
        # The routing mesh of 0.3.0 translated connections differently.
        mesh_hosts = ("m1", "w1") if commit == V0_3 else ()
        with open_connections(lab, mesh_hosts, before["ports"][0]):
            for host in ("m1", "w1"):
                upgrade(lab, host)
            lab.await_ready("m1", 2)
        assert cluster.eventually_fetches("m1", "blue", "http://box:8000/hostname")
        assert stored(new) == before
        if commit == V0_1:  # it has no fast path, and starting one could drop packets
            assert "that ran before the upgrade" in cluster.swarm("w1", "info")
        check_scheduling(release, new, "w1")

        new("leave", "--force")
        new("restore", *backup)
        # The task of the former manager is replaced.
        assert stored(new) | {"tasks": []} == before | {"tasks": []}
        check_scheduling(release, new, "w1")
