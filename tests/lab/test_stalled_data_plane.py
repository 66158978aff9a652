"""A node whose data plane hangs still reports its tasks, and its daemon can be stopped."""

import os
import signal
from pathlib import Path

import pytest
from support.docker.docker_clients import docker_lab
from support.lab.stalls import stalled_data_plane
from support.waiting import eventually

from agent.linux.init_process import InitProcess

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
