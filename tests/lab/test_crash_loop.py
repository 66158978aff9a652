"""A daemon that dies in native code at each start, beside a Docker engine."""

import contextlib
import json
import os
import re
import resource
import signal
import time
from pathlib import Path

import pytest
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.waiting import eventually

from agent.lifecycle.crashes import STARTS_FILE
from swarm.contract import API_PID_FILE
from swarmctl.lab import processes
from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]


@pytest.fixture
def lab():
    with engine_lab("loop") as lab, contextlib.ExitStack() as stack:
        lab.build(["m1", "w1"])
        stack.callback(destroy_engines, start_engines(lab, ["w1"]).values())
        lab.form(["m1", "w1"])
        lab.state.config("w1").write_text("replace-docker-socket = true\n")
        lab.counts_crashes = True
        yield lab


def crash(lab):
    (pid,) = processes.find_module(lab.state, "w1", "agent")
    resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
    os.kill(pid, signal.SIGSEGV)
    eventually(lambda: not processes.start_time(pid), True)


def start(lab, interval):
    """Start the daemon as if systemd had restarted it at this interval, however slow the lab is."""
    record = lab.state.run_dir("w1") / STARTS_FILE
    count = len(record.read_text().split())
    now = time.monotonic()
    record.write_text(" ".join(str(now - interval * ago) for ago in reversed(range(count))))
    lab.start("w1")


def stop_while_loading(lab):
    """Start the daemon, and ask it to stop as soon as it begins to load its modules."""
    pid = processes.start_daemon(lab.state, "w1")

    def has_deferred_sigterm():
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
        masks = re.findall(r"Sig(?:Blk|Cgt):\s*(\w+)", status)
        return any(int(mask, 16) >> (signal.SIGTERM - 1) & 1 for mask in masks)

    eventually(has_deferred_sigterm, True)
    os.kill(pid, signal.SIGTERM)
    eventually(lambda: not processes.start_time(pid), True)


def docker(lab, command):
    host = f"--host=unix://{lab.state.engine_socket('w1')}"
    result = lab.run("w1", "docker", host, *command.split())
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def test_docker_works_throughout_and_the_node_is_not_ready(lab):
    def status():
        return Cluster(lab).swarm("m1", "node", "inspect", "--format", "{{json .Status}}", "w1")

    def api_process():
        docker(lab, "ps")
        return json.loads((lab.state.run_dir("w1") / API_PID_FILE).read_text())["pid"]

    for _ in range(2):
        crash(lab)
        start(lab, 50)
    assert lab.state.engine_socket("w1").is_symlink()
    assert "Fatal Python error: Segmentation fault" in lab.state.log("w1").read_text()
    survivor = api_process()

    crash(lab)
    assert docker(lab, "info --format {{.Swarm.LocalNodeState}}") == "error"
    docker(lab, "version")
    docker(lab, "network create own")
    assert "own" in docker(lab, "network ls").split()
    assert docker(lab, f"run --rm --network own {IMAGE} echo hello") == "hello"
    docker(lab, "network rm own")
    docker(lab, "network prune --force")

    start(lab, 50)
    assert api_process() == survivor
    eventually(lambda: "crashed at least 3 times" in status(), True)
    assert '"ready"' not in status()

    crash(lab)
    start(lab, 1)
    eventually(lambda: '"ready"' in status(), True)
    eventually(lambda: not processes.start_time(survivor), True)
    assert docker(lab, "info --format {{.Swarm.LocalNodeState}}") in {"active", "pending"}

    crash(lab)
    stop_while_loading(lab)
    assert not (lab.state.run_dir("w1") / STARTS_FILE).exists()
