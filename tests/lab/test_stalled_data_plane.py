"""A node whose data plane hangs still reports its tasks, and its daemon can be stopped."""

import os
import signal
import time
from pathlib import Path

import pytest
from support.docker.docker_clients import docker_lab
from support.lab import announced
from support.lab.published import answers
from support.lab.stalls import stalled_data_plane, stalled_start
from support.waiting import eventually

from agent.linux.init_process import InitProcess
from agent.tasks.restart import RESTART_SECONDS
from swarmctl.lab import processes

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]


@pytest.mark.timeout(600)
def test_a_docker_task_that_exits_is_replaced_and_the_daemon_stops():
    with docker_lab("stall", "m1", "w1") as hosts:
        lab = hosts.lab
        hosts.form("m1", "w1")
        hosts.docker("m1", "network", "create", "-d", "overlay", "net")
        hosts.docker("m1", "node", "update", "--availability", "pause", "m1")
        hosts.docker(
            *("m1", "service", "create", "--name", "web", "--network", "net", "-p", "8080:80"),
            *("--hostname", "{{.Node.Hostname}}", "--no-resolve-image", "--restart-delay", "1s"),
            *("busybox", "httpd", "-f", "-h", "/etc"),
        )
        url = f"http://{lab.state.require('m1').address}:8080/hostname"
        hosts.until_served("m1", url, "w1\n")
        hosts.docker("m1", "node", "update", "--availability", "active", "m1")
        process = InitProcess.find(hosts.docker("w1", "ps", "-q", "--no-trunc"))
        pid = int(process.status()["Pid"][0])
        process.close()
        daemon = lab.state.require("w1").pid
        with stalled_data_plane(daemon):
            os.kill(pid, signal.SIGKILL)
            hosts.until_served("m1", url, "m1\n", seconds=120)
            assert "non-zero exit (137)" in hosts.docker("m1", "service", "ps", "--no-trunc", "web")
            os.kill(daemon, signal.SIGTERM)
            eventually(lambda: "State:\tZ" in Path(f"/proc/{daemon}/status").read_text(), True)
        while_stopping = lab.state.log("w1").read_text().partition("daemon.stopping")[2]
        assert "daemon.stop.overdue" in while_stopping
        assert "node.recovered" not in while_stopping


@pytest.mark.timeout(600)
def test_a_daemon_that_stalls_while_it_starts_reports_exits_and_can_be_drained():
    with docker_lab("stuck", "m1", "w1") as hosts:
        lab = hosts.lab

        def set_availability(node, availability):
            # The command reads the node first, and fails if its status changes before the write.
            command = ("docker", "node", "update", "--availability", availability, node)
            result = eventually(
                lambda: lab.run("m1", *command), lambda done: "out of sequence" not in done.stderr
            )
            assert result.returncode == 0, result.stderr

        def create(name, *options, network="net"):
            hosts.docker(
                *("m1", "service", "create", f"--name={name}", f"--network={network}", *options),
                *("--no-resolve-image", "--restart-delay=1s", "--stop-grace-period=1s"),
                *("busybox", "httpd", "-f", "-h", "/etc"),
            )

        def containers(host, name):
            return hosts.docker(host, "ps", "-q", f"--filter=name={name}").split()

        def all_requests_succeed():
            return all(answers(lab, "m1", "8080/hostname") for _ in range(6))

        def status():
            template = "--format={{.Status.State}} {{.Status.Message}}"
            return hosts.docker("m1", "node", "inspect", template, "w1")

        hosts.form("m1", "w1")
        hosts.docker("m1", "network", "create", "-d", "overlay", "net")
        set_availability("m1", "pause")
        create("crashes")
        create("serves")
        create("restarts", network="bridge")
        create("pinned", "--replicas=3", "--constraint=node.hostname==w1", "--publish=8080:80")
        set_availability("m1", "active")
        serving = containers("w1", "serves")
        stopped = lab.kill("w1", number=signal.SIGTERM)
        eventually(lambda: any(map(processes.start_time, stopped)), False)
        with stalled_start(lab, "w1"):
            eventually(status, lambda text: "data plane is stalled" in text, seconds=120)
            assert status().startswith("disconnected")
            hosts.docker("m1", "service", "scale", "-d", "pinned=2")
            hosts.docker("w1", "kill", *containers("w1", "crashes"))
            eventually(lambda: containers("m1", "crashes"), bool)
            assert "exit (137)" in hosts.docker("m1", "service", "ps", "--no-trunc", "crashes")
            assert containers("w1", "serves") == serving
            eventually(lambda: len(containers("w1", "pinned")), 2)
            eventually(all_requests_succeed, True)
            hosts.docker("w1", "kill", containers("w1", "pinned")[0])
            eventually(all_requests_succeed, True)
            hosts.docker("w1", "restart", "-t0", *containers("w1", "restarts"))
            time.sleep(3 * RESTART_SECONDS)
            assert len(hosts.docker("m1", "service", "ps", "-q", "restarts").split()) == 1
            hosts.docker("m1", "service", "rm", "pinned", "restarts")
            set_availability("w1", "drain")
            eventually(lambda: containers("m1", "serves"), bool)
            assert not containers("w1", "serves")
        set_availability("w1", "active")
        create("later", "--constraint=node.hostname==w1")

        def names():
            return sorted(row.name.partition(".")[0] for row in announced.table(lab, "w1"))

        eventually(names, ["crashes", "later", "serves"])
