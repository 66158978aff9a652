"""The scheduler tutorial and the recipes of the manual work as written.

The examples run without the switched socket. The tutorial downloads Python and Node.js packages.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest
from support.docker.docker_clients import docker_lab
from support.lab import asking, discovery
from support.lab.cluster import Cluster
from support.lab.releases import PROJECT
from support.manual import example
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.release, pytest.mark.timeout(900)]

NODES = ["m1", "w1"]
CLOSE_PORT = """nft 'table inet fault { chain output {
    type filter hook output priority -400; ip daddr 127.0.0.1 tcp dport 80 drop;
}; }'"""


def run_on(hosts, host, script, folder="/"):
    shell = ("bash", "-ec", hosts.as_reader(host, script))
    result = hosts.lab.run(host, "env", "-C", str(folder), *shell, timeout=180)
    assert result.returncode == 0, f"{script}: {result.stderr}"
    return result.stdout


def run_outside_lab(script, folder):
    subprocess.run(["bash", "-ec", script], cwd=folder, check=True, timeout=600)


def nodes_with(hosts, service, state="Running"):
    rows = hosts.docker("m1", "service", "ps", "--format={{.Node}} {{.CurrentState}}", service)
    return sorted(re.findall(rf"(\w+) {state}", rows))


@pytest.fixture(scope="module")
def cluster():
    with docker_lab("man", *NODES) as hosts:
        hosts.form(*NODES)
        hosts.lab.add_bare("client")
        yield hosts


@pytest.fixture
def hosts(cluster):
    """The cluster, with the image ``busybox`` and without the services of other tests."""
    cluster.lab.await_ready("m1", len(NODES))
    for engine in cluster.engines.values():
        engine.docker("create", "busybox", "sh")  # protects the image from pruning
    yield cluster
    for service in cluster.docker("m1", "service", "ls", "-q").split():
        cluster.docker("m1", "service", "rm", service)


def test_the_scheduler_tutorial(hosts, tmp_path):
    install = example("scheduler-install")
    run_outside_lab(f"git clone --quiet {PROJECT} overswarm\n{install}", tmp_path)
    run_on(hosts, "m1", example("scheduler-certificate") + example("scheduler-service"), tmp_path)
    assert nodes_with(hosts, "probe") == []

    (tmp_path / "scheduler.py").write_text(example("scheduler-python"))
    swarm = Cluster(hosts.lab)
    command = ("env", "-C", str(tmp_path), "-u", "PYTHONPATH", *example("scheduler-run").split())
    with asking.running(swarm, "client", *command) as scheduler:

        def scheduled_nodes():
            assert scheduler.poll() is None, scheduler.stdout.read()
            return nodes_with(hosts, "probe")

        eventually(scheduled_nodes, NODES)
        (first,) = swarm.swarm("m1", "process", "ps", "-q").split()
        swarm.swarm("m1", "process", "stop", first)
        eventually(lambda: set(swarm.swarm("m1", "process", "ps", "-q").split()) - {first}, bool)
        run_on(hosts, "m1", example("scheduler-label"))
        eventually(scheduled_nodes, ["m1"])

    run_on(hosts, "m1", example("scheduler-node-service"))
    run_outside_lab(example("scheduler-node-install"), tmp_path)
    command = ("env", "-C", str(tmp_path), *example("scheduler-node-run").split())
    with asking.running(swarm, "client", *command), asking.running(swarm, "client", *command):
        eventually(lambda: nodes_with(hosts, "web"), NODES)
    run_on(hosts, "m1", example("scheduler-clean-up"))


def test_the_public_address_survives_a_closed_port_and_a_lost_node(hosts, tmp_path):
    discovery.require_programs()
    create = example("public-address-service")
    fetch = example("public-address-request")
    run_on(hosts, "m1", create.replace("nginx", "busybox -- httpd -f -h /www"))

    def keepalived(node):
        folder = tmp_path / node
        folder.mkdir()
        (folder / "conf").write_text(example("keepalived"))
        command = f"{discovery.KEEPALIVED} --dont-fork --log-console --vrrp -f /run/conf"
        return discovery.running(hosts.lab.state.netns(node), folder, command)

    def holders():
        return [node for node in NODES if "192.0.2.100/" in run_on(hosts, node, "ip address")]

    def await_page():
        eventually(lambda: hosts.lab.run("client", *fetch.split()).stdout, "hello from docker\n")

    with contextlib.ExitStack() as stack:
        stack.enter_context(keepalived("m1"))
        await_page()
        stack.enter_context(keepalived("w1"))
        with fault(hosts, "m1", CLOSE_PORT, "nft delete table inet fault"):
            eventually(holders, ["w1"])
            await_page()
        with fault(hosts, "w1", "ip link set eth0 down", "ip link set eth0 up"):
            eventually(holders, lambda nodes: "m1" in nodes)
            await_page()
        eventually(lambda: len(holders()), 1)
        await_page()


@contextlib.contextmanager
def fault(hosts, node, cause, repair):
    run_on(hosts, node, cause)
    try:
        yield
    finally:
        run_on(hosts, node, repair)


def test_logs_are_rotated_and_old_tasks_are_removed(hosts, tmp_path):
    settings = example("engine-log-rotation")
    engine = hosts.engines["w1"]
    (tmp_path / "daemon.json").write_text(settings)
    engine.stop()
    engine.start("--config-file", str(tmp_path / "daemon.json"))
    write_4_mb = "busybox yes $(printf %01000d 0) | head -n 3500; echo end; sleep 900"
    hosts.docker(
        *("m1", "service", "create", "--name=web", "--constraint=node.hostname==w1"),
        *("--stop-grace-period=1s", "--no-resolve-image", "busybox", "sh", "-c", write_4_mb),
    )
    service_id = hosts.docker("m1", "service", "inspect", "--format={{.ID}}", "web")

    def containers(*flags):
        label = f"--filter=label=com.docker.swarm.service.id={service_id}"
        return engine.docker("ps", "-q", label, *flags).split()

    (first,) = json.loads(engine.docker("inspect", *containers()))
    assert first["HostConfig"]["LogConfig"]["Config"] == json.loads(settings)["log-opts"]

    run_on(hosts, "m1", example("task-history-limit") + example("service-log-rotation"))
    eventually(containers, lambda ids: len(ids) == 1 and not first["Id"].startswith(ids[0]))
    state = ("service", "inspect", "--format={{.UpdateStatus.State}}", "web")
    hosts.until("m1", state, "completed")
    (second,) = json.loads(engine.docker("inspect", *containers()))
    task = second["Config"]["Labels"]["com.docker.swarm.task.id"]
    eventually(lambda: engine.docker("logs", "--tail=1", second["Id"]), "end\n")
    sizes = [file.stat().st_size for file in Path(second["LogPath"]).parent.glob("*.log*")]
    assert len(sizes) == 2
    assert max(sizes) < 1_100_000
    assert len(hosts.docker("m1", "service", "logs", "--raw", task)) > max(sizes)

    hosts.docker("m1", "service", "update", "--force", "web")
    eventually(lambda: len(containers("--all")), 2)


def test_the_nightly_job_removes_only_unused_images(hosts, tmp_path):
    create = example("prune-job")
    client_image = tmp_path / "docker.tar"
    pack_docker_command(client_image)
    empty_image = tmp_path / "empty.tar"
    tarfile.open(empty_image, "w").close()
    for engine in hosts.engines.values():
        engine.docker("import", str(client_image), "docker:28-cli")
        engine.docker("import", str(empty_image), "only-here")
        engine.docker("import", "--change=LABEL untagged=", str(empty_image))
        assert engine.docker("images", "-aq", "--filter=label=untagged").strip()
        engine.docker("volume", "create", "data")

    # The images of this test are new, and with "0s", Docker keeps those of the current second.
    run_on(hosts, "m1", create.replace("168h", "-1m") + example("prune-now"))
    eventually(lambda: set(nodes_with(hosts, "prune", "Complete")), set(NODES))
    assert "Total reclaimed space" in hosts.docker("m1", "service", "logs", "prune")
    for engine in hosts.engines.values():
        images = engine.docker("images", "--format={{.Repository}}").split()
        assert not engine.docker("images", "-aq", "--filter=label=untagged").strip()
        assert "only-here" in images
        assert "busybox" in images
        assert "data" in engine.docker("volume", "ls", "-q").split()


def pack_docker_command(path):
    """Write a root file system with this machine's ``docker`` and its libraries."""
    program = shutil.which("docker")
    libraries = subprocess.run(["ldd", program], capture_output=True, text=True, check=False)
    with tarfile.open(path, "w", dereference=True) as archive:
        archive.add(program, "bin/docker")
        for library in re.findall(r"/\S+", libraries.stdout):
            archive.add(library)
