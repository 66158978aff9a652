"""``swarm service exec`` from a follower, and tasks with devices and privileges."""

from __future__ import annotations

import hashlib
import json
import os
import random
import signal
import subprocess
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from support.docker.docker_clients import DockerLab
from support.harness.hangup import default_hangup_for_children
from support.lab.labs import clean_lab
from support.waiting import eventually, read_until

from agent.tasks.exec_output import ENGINE_GRACE
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import DockerEngine, destroy_engines, require_engine, start_engines
from swarmctl.lab.image import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STACK = f"""
version: "3.8"
services:
  db:
    image: {IMAGE}
    command: sleep 10000
    hostname: "db{{{{.Task.Slot}}}}"
    stop_signal: SIGKILL
    deploy:
      replicas: 2
      placement: {{constraints: [node.hostname==w1]}}
      restart_policy: {{delay: 1s}}
  closed:
    image: {IMAGE}
    command: sleep 10000
    stop_signal: SIGKILL
    deploy: {{placement: {{constraints: [node.hostname==m1]}}}}
"""
DEVICE_STACK = f"""
version: "3.8"
services:
  stick: &service
    image: {IMAGE}
    command: sleep 10000
    stop_signal: SIGKILL
    deploy: {{replicas: 2, labels: {{overswarm.devices: "/dev/zero:/dev/stick:r"}}}}
  root:
    <<: *service
    deploy: {{labels: {{overswarm.privileged: "true"}}}}
  absent:
    <<: *service
    deploy: {{labels: {{overswarm.devices: /dev/no-such-device}}}}
"""
SETTINGS = {
    "m1": "service-exec = false\n",
    "w1": 'allow-devices = ["/dev/zer?", "/dev/no-such-device"]\nallow-privileged = true\n',
}
TASKS = ("shop_db.1", "plain")
"""A container of the engine, and a command of the host."""

SECONDS = 120


@dataclass(frozen=True, slots=True)
class Swarm:
    lab: Lab
    engines: dict[str, DockerEngine]

    def docker(self, *words: str, stdin: str | None = None) -> str:
        return DockerLab(self.lab).docker("m1", *words, stdin=stdin)

    def exec(self, *words: str) -> subprocess.CompletedProcess[str]:
        return self.lab.run("m2", "swarm", "service", "exec", *words)

    def await_task(self, task: str) -> None:
        """A node has no session for a moment after a restart or an election."""
        eventually(lambda: self.exec(task, "echo"), lambda result: result.returncode == 0)

    @contextmanager
    def started(self, *words: str, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
        argv, environment = self.lab.argv("m2", ("swarm", "service", "exec", *words))
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
        environment = {key: environment[key] for key in environment.keys() - {"LINES", "COLUMNS"}}
        with subprocess.Popen(argv, env=environment, bufsize=0, **streams) as process:
            try:
                yield process
            finally:
                process.kill()

    def await_end_of(self, task: str, mark: str) -> None:
        """Wait until no process in the task has this in its command line."""
        script = "cat /proc/[0-9]*/cmdline; echo listed"
        eventually(
            lambda: self.exec(task, "sh", "-c", script).stdout,
            lambda found: "listed\n" in found and mark not in found,
        )


@pytest.fixture(scope="module")
def swarm() -> Iterator[Swarm]:
    require_engine()
    with default_hangup_for_children(), clean_lab("exec") as lab:
        for host, settings in SETTINGS.items():
            path = lab.state.config(host)
            path.parent.mkdir(parents=True)
            path.write_text(settings)
        lab.build(["m1", "m2", "w1"])
        engines = start_engines(lab, ["m1", "w1"])
        try:
            lab.form(["m1", "m2", "w1"])
            swarm = Swarm(lab, engines)
            swarm.docker("swarm", "update", "--dispatcher-heartbeat=60s")  # no restart is an outage
            swarm.docker("stack", "deploy", "--resolve-image=never", "-c", "-", "shop", stdin=STACK)
            created = lab.run(
                "m1", "swarm", "service", "create", "--name=plain",
                "--constraint=node.hostname==w1",
                "--", "sleep", "10000",
            )  # fmt: skip
            assert created.returncode == 0, created.stderr
            eventually(
                lambda: swarm.docker("service", "ls", "--format={{.Replicas}}").split(),
                ["1/1", "1/1", "2/2"],
            )
            yield swarm
        finally:
            destroy_engines(engines.values())


@pytest.mark.parametrize("task", TASKS)
def test_a_command_has_its_options_streams_and_exit_code(swarm: Swarm, task: str) -> None:
    script = "echo $WORD $PWD; grep Uid /proc/self/status >&2; cat; exit 7"
    result = swarm.exec("-e", "WORD=hi", "-w", "/proc", "-u", "4321", task, "sh", "-c", script)
    assert (result.returncode, result.stdout) == (7, "hi /proc\n"), result.stderr
    assert result.stderr.split()[:2] == ["Uid:", "4321"]
    missing = swarm.exec(task, "no-such-program")
    assert missing.returncode in {126, 127}
    assert "no-such-program" in missing.stdout + missing.stderr


def test_tasks_are_named_by_slot_and_commands_are_audited(swarm: Swarm) -> None:
    assert swarm.exec("shop_db.2", "sh", "-c", "hostname # hush").stdout == "db2\n"
    ambiguous = swarm.exec("shop_db", "hostname")
    assert ambiguous.returncode == 125
    assert "name one: shop_db.1, shop_db.2" in ambiguous.stderr
    refused = swarm.exec("shop_closed", "hostname")
    assert refused.returncode == 125
    assert "node m1: commands in tasks are turned off" in refused.stderr
    on_worker = swarm.lab.run("w1", "swarm", "service", "exec", "shop_db.1", "hostname")
    assert "not a swarm manager" in on_worker.stderr

    def logs() -> str:
        return "".join(swarm.lab.state.log(host).read_text() for host in ("m1", "m2"))

    assert "hush" not in eventually(logs, lambda text: "end of exec sh in task shop_db.2." in text)


@pytest.mark.parametrize("host", ["m1", "m2"])
@pytest.mark.parametrize(
    ("command", "call"),
    [
        ("service exec shop_db.1 hostname", "Run"),
        ("network create by_$SUDO_USER", "CreateNetwork"),
        ("secret create by_$SUDO_USER /proc/version", "CreateSecret"),
        ("backup --passphrase-file /proc/version $FILE", "ExportState"),
    ],
)
def test_the_audit_log_names_the_user(swarm, host, command, call, tmp_path):
    user = f"{host}_{call}"
    variables = (f"SUDO_USER={user}", f"FILE={tmp_path}/backup")
    done = swarm.lab.run(host, "env", *variables, "sh", "-c", f"swarm {command}")
    assert done.returncode == 0, done.stderr

    def calls() -> set[tuple[str, str]]:
        logs = "".join(swarm.lab.state.log(name).read_text() for name in ("m1", "m2"))
        lines = [json.loads(line) for line in logs.splitlines() if '"event": "audit"' in line]
        return {(line["call"], line["name"]) for line in lines if line.get("user") == user}

    eventually(calls, {(call, host)})


@pytest.mark.parametrize("task", TASKS)
def test_large_input_and_output(swarm: Swarm, task: str) -> None:
    data = random.Random(1).randbytes(8 << 20)
    with swarm.started("-i", task, "cat") as process:
        output, errors = process.communicate(data, timeout=SECONDS)
    assert (process.returncode, errors) == (0, b"")
    assert hashlib.sha256(output).digest() == hashlib.sha256(data).digest()
    with (
        open("/dev/zero", "rb") as endless,  # noqa: PTH123
        swarm.started("-i", task, "sh", "-c", "head -c 3; exit 3", stdin=endless) as process,
    ):
        assert process.communicate(timeout=SECONDS) == (b"\0\0\0", b"")
    assert process.returncode == 3


@pytest.mark.release
@pytest.mark.parametrize("task", TASKS)
def test_a_stalled_command_holds_up_nothing_and_ends_with_its_client(
    swarm: Swarm, task: str
) -> None:
    """The command reads none of its endless input, and nobody reads its endless output."""
    with (
        open("/dev/zero", "rb") as endless,  # noqa: PTH123
        swarm.started("-i", task, "cat", "/dev/zero", stdin=endless) as process,
    ):
        read_until(process.stdout.fileno(), b"\0")
        assert swarm.exec(task, "echo", "other").stdout == "other\n"
        process.terminate()
        assert process.wait(SECONDS) == -signal.SIGTERM
    swarm.await_end_of(task, "/dev/zero")


@pytest.mark.release
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("options", [(), ("-t",)], ids=["pipe", "terminal"])
def test_a_slow_reader_gets_all_output(swarm: Swarm, task: str, options: tuple[str, ...]) -> None:
    """The command ends when all buffers on the way are full."""
    script = """
        busybox dd if=/dev/zero bs=4096 count=50000 &
        until [ "$written" = "$(grep wchar /proc/$!/io)" ]; do
            written=$(grep wchar /proc/$!/io); sleep 1
        done
        echo $written >/count; kill $!; wait # filling
    """
    with swarm.started(*options, task, "sh", "-c", script) as process:
        first = read_until(process.stdout.fileno(), b"\0")
        swarm.await_end_of(task, "filling")
        time.sleep(2 * ENGINE_GRACE)
        rest, errors = process.communicate(timeout=SECONDS)
    written = int(swarm.exec(task, "cat", "/count").stdout.split()[1])
    if process.returncode:  # this machine has stalled the daemon
        assert b"may have dropped the end" in errors
    else:
        assert len(first + rest) >= written > 0


def test_a_reader_that_leaves_is_no_success(swarm: Swarm) -> None:
    with swarm.started(TASKS[0], "cat", "/dev/zero") as process:
        process.stdout.close()
        assert process.wait(SECONDS) == 1
        assert process.stderr.read() == b""


@pytest.mark.parametrize("task", TASKS)
def test_an_interrupt_ends_the_children_and_leaves_no_orphans(swarm: Swarm, task: str) -> None:
    def zombies() -> set[str]:
        """The first process of the engine's container reaps nothing."""
        processes = swarm.exec(task, "busybox", "ps", "-o", "stat,pid").stdout.splitlines()
        assert processes
        return {line for line in processes if line.startswith("Z")}

    before = zombies()
    script = "busybox tail -f /dev/null | { echo begun; busybox tail; }; echo >/continued"
    with swarm.started(task, "sh", "-c", script) as process:
        read_until(process.stdout.fileno(), b"begun")
        process.terminate()
    swarm.await_end_of(task, "tail")
    assert swarm.exec(task, "cat", "/continued").returncode == 1
    assert zombies() <= before


@pytest.mark.parametrize("task", TASKS)
def test_a_terminal_follows_its_size_and_hangs_up(swarm: Swarm, task: str) -> None:
    ours, theirs = os.openpty()
    termios.tcsetwinsize(ours, (31, 101))
    stty = "busybox stty" if task == TASKS[0] else "stty"
    script = f"read line; echo got-$line; while :; do {stty} size; sleep 0.3; done # watching"
    try:
        with swarm.started("-it", task, "sh", "-c", script, stdin=theirs, stdout=theirs) as process:
            eventually(lambda: termios.tcgetattr(theirs)[3] & termios.ICANON, 0)
            os.write(ours, b"keys\r")
            assert b"got-keys" in read_until(ours, b"31 101\r\n")
            termios.tcsetwinsize(ours, (42, 120))
            process.send_signal(signal.SIGWINCH)
            read_until(ours, b"42 120\r\n")
            process.terminate()
            assert process.wait(SECONDS) == -signal.SIGTERM
        assert termios.tcgetattr(theirs)[3] & termios.ICANON
    finally:
        os.close(ours)
        os.close(theirs)
    swarm.await_end_of(task, "watching")


@pytest.mark.release
@pytest.mark.parametrize("lost", ["daemon", "engine", "leader"])
def test_a_client_learns_that_the_result_is_unknown(swarm: Swarm, lost: str) -> None:
    engine = swarm.engines["w1"]
    with swarm.started("shop_db.1", "sh", "-c", "echo begun; exec sleep 9999") as process:
        read_until(process.stdout.fileno(), b"begun")
        if lost == "daemon":
            swarm.lab.kill("w1")
        elif lost == "engine":
            engine.stop(signal.SIGKILL)
        else:
            swarm.lab.kill("m1", manager_only=True)  # its daemon starts it again
        try:
            errors = process.communicate(timeout=SECONDS)[1]
        finally:
            if lost == "daemon":
                swarm.lab.start("w1")
            elif lost == "engine":
                engine.start()
    assert process.returncode == 125
    assert b"the result of the command is unknown" in errors
    for task in (*TASKS, "shop_db.2"):
        swarm.await_task(task)
    eventually(lambda: swarm.exec("shop_closed", "echo").stderr, lambda text: "turned off" in text)


def test_devices_and_privileges_from_a_stack_file(swarm: Swarm) -> None:
    def tasks() -> list[str]:
        shown = ("--no-trunc", "--format={{.Name}} {{.Node}} {{.CurrentState}} {{.Error}}")
        return sorted(swarm.docker("stack", "ps", *shown, "hw").splitlines())

    def is_privileged(task: str) -> bool | None:
        """Return whether it has CAP_SYS_ADMIN; None while it is being replaced."""
        result = swarm.exec(task, "grep", "CapEff", "/proc/self/status")
        if result.returncode:  # the engine writes its error to the command's output
            return None
        return bool(int(result.stdout.split()[1], 16) >> 21 & 1)

    swarm.docker("stack", "deploy", "--resolve-image=never", "-c", "-", "hw", stdin=DEVICE_STACK)
    try:
        eventually(tasks, lambda found: sum(" w1 Running " in each for each in found) == 3)
        eventually(tasks, lambda found: "does not offer device /dev/no-such-device" in found[0])
        assert swarm.exec("hw_stick.2", "head", "-c2", "/dev/stick").stdout == "\0\0"
        assert (is_privileged("hw_root"), is_privileged("hw_stick.1")) == (True, False)
        update = swarm.lab.run(
            "m1",
            "swarm",
            "service",
            "update",
            "--privileged=false",
            "--constraint-add=node.hostname==w1",
            "hw_root",
        )
        assert (update.returncode, update.stderr) == (0, "")
        eventually(lambda: is_privileged("hw_root"), False)
    finally:
        swarm.docker("stack", "rm", "hw")
