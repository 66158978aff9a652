"""A real dockerd that hangs on one container, misses an exit, or hangs while its node leaves."""

import contextlib
import os
import signal
from pathlib import Path

import pytest
from support.docker.blocks import FLOOD, slow_volume, stalled_collector
from support.docker.docker_clients import docker_lab
from support.lab.releases import stop
from support.waiting import wait_until

from swarmctl.lab import processes

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

SERVER = "trap exit TERM; sleep 999 & wait"
DATABASE = (
    "trap 'echo signal >>/data/db; sleep 12; echo saved >>/data/db; exit' USR1; sleep 999 & wait"
)


@pytest.fixture
def hosts():
    with docker_lab("busy", "m1") as hosts:
        hosts.form("m1")
        hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "blue")
        yield hosts


def create(hosts, name, script, *flags):
    options = ("-d", "--no-resolve-image", f"--name={name}", "--network=blue", *flags)
    hosts.docker("m1", "service", "create", *options, "busybox", "sh", "-c", script)


def await_output(hosts, wanted, *command):
    def output():
        return " ".join(hosts.lab.run("m1", *command).stdout.split())

    wait_until(lambda: wanted in output(), seconds=150, what=output, pause=2)


def await_task(hosts, name, wanted):
    form = "--format={{.DesiredState}}/{{.CurrentState}} {{.Error}}"
    await_output(hosts, wanted, "docker", "service", "ps", "--no-trunc", form, name)


def only_process(hosts, name):
    pids = processes.processes_of(hosts.lab.state, "m1")
    (pid,) = (pid for pid in pids if Path(f"/proc/{pid}/comm").read_text() == f"{name}\n")
    return pid


def test_a_stalled_log_holds_up_only_the_exit_code(hosts, tmp_path):
    data = f"--mount=type=bind,src={tmp_path},dst=/data"
    with stalled_collector(hosts.engines["m1"]) as log:
        create(hosts, "web", f"{FLOOD} & {SERVER}", *log)
        script = f"{FLOOD} & sleep 8"
        hosts.docker(
            "m1", "run", "-d", "--name=alone", "--network=blue", *log, "busybox", "sh", "-c", script
        )
        create(hosts, "job", f"echo run >>/data/job; {script}", "--mode=replicated-job", data, *log)
        await_task(hosts, "job", "its exit code: the engine is busy with container job.")
        hosts.docker("m1", "service", "update", "-d", "--no-resolve-image", "--force", "web")
        await_task(hosts, "web", "the engine is busy with container web.1.")

        stop(hosts.lab, "m1")
        hosts.lab.start("m1")
        await_task(hosts, "web", "Running/Running")
        await_output(hosts, "busy with container alone, probably", "swarm", "doctor")
        await_output(hosts, "a task of job has exited", "swarm", "doctor")
    await_task(hosts, "job", "/Complete")
    assert (tmp_path / "job").read_text() == "run\n"


def test_a_stalled_log_is_named_if_the_engine_hears_of_the_exit_late(hosts, tmp_path):
    data = f"--mount=type=bind,src={tmp_path},dst=/data"
    script = f"{FLOOD} & sleep 8; touch /data/full; read line </data/end"
    os.mkfifo(tmp_path / "end")
    with stalled_collector(hosts.engines["m1"]) as log:
        create(hosts, "job", script, "--mode=replicated-job", data, *log)
        wait_until((tmp_path / "full").exists, seconds=150, what="the job does not start")
        shim = only_process(hosts, "containerd-shim")
        os.kill(shim, signal.SIGSTOP)
        try:
            (tmp_path / "end").write_text("\n")
            await_task(hosts, "job", "its engine has not noticed")
        finally:
            os.kill(shim, signal.SIGCONT)
        await_task(hosts, "job", "its exit code: the engine is busy with container job.")
    await_task(hosts, "job", "/Complete")


def test_an_update_removes_a_mount_that_hangs(hosts, tmp_path):
    with slow_volume(hosts.engines["m1"], tmp_path, "Mount") as volume:
        create(hosts, "web", SERVER, volume.flag)
        await_task(hosts, "web", "a slow mount")
        hosts.docker(
            "m1", "service", "update", "-d", "--no-resolve-image", "--mount-rm=/data", "web"
        )
        await_task(hosts, "web", "Running/Running")
        await_task(hosts, "web", "Shutdown/Shutdown")
        volume.released.set()
        hosts.docker("m1", "service", "rm", "web")
        hosts.until("m1", ("ps", "-aq"), "")


def test_a_service_is_restarted_although_containerd_has_lost_its_exit_code(hosts, tmp_path):
    script = "until [ -e /data/end ]; do sleep 1; done; rm /data/end; exit 7"
    data = f"--mount=type=bind,src={tmp_path},dst=/data"
    create(hosts, "web", script, "--restart-condition=on-failure", data)
    await_task(hosts, "web", "Running/Running")
    process = hosts.engines["m1"].process_directory(hosts.docker("m1", "ps", "-q"))
    containerd = only_process(hosts, "containerd")
    with hosts.engines["m1"].paused():  # It must not subscribe again before the exit.
        os.kill(containerd, signal.SIGKILL)
        (tmp_path / "end").touch()
        wait_until(lambda: not process.exists(), seconds=60, what="the task does not exit")
    for wanted in "its engine has not noticed", "Shutdown/Shutdown", "Running/Running":
        await_task(hosts, "web", wanted)


@pytest.mark.parametrize("fault", ["stalled log", "hanging engine"])
def test_a_leaving_node_lets_its_tasks_save_their_data(hosts, tmp_path, fault):
    engine = hosts.engines["m1"]
    data = f"--mount=type=bind,src={tmp_path},dst=/data"
    with stalled_collector(engine) as log:
        create(hosts, "web", f"{FLOOD} & {SERVER}", *log)
        create(hosts, "db", DATABASE, data, "--stop-signal=USR1", "--stop-grace-period=5m")
        for name in "web", "db":
            await_task(hosts, name, "Running/Running")
        with engine.paused() if fault == "hanging engine" else contextlib.nullcontext():
            result = hosts.lab.run("m1", "swarm", "leave", "--force", timeout=240)
    assert result.returncode == 0, result.stderr
    assert "when these tasks have stopped: db.1." in " ".join(result.stderr.split())
    assert (tmp_path / "db").read_text() == "signal\nsaved\n"
