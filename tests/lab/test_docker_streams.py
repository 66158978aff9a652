"""Each kind of stream through each kind of restart, compared with the engine's own socket."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import hashlib
import os
import re
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from socket import (
    AF_INET6,
    IPPROTO_TCP,
    SOCK_STREAM,
    TCP_KEEPCNT,
    TCP_KEEPIDLE,
    TCP_KEEPINTVL,
    TCP_USER_TIMEOUT,
    fromfd,
)

import pytest
from support.docker.docker_clients import docker_lab
from support.docker.operator_ca import OperatorCa
from support.lab import releases
from support.waiting import eventually

from swarm.contract import DOCKER_SOCKET, EXEC_STREAMS_DIRECTORY
from swarm.linux import libc
from swarmctl.engineapi.remote_listener import MAX_HANDSHAKES
from swarmctl.lab import processes

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(600)]

FUNCTIONS = """
set -o pipefail
ready() { : > "$READY"; }
pause() { ready; flock --shared "$GATE" true; }
stalled() { dd bs=1 count=1 status=none; pause; cat; }
flowing() { dd bs=1 count=1 status=none; ready; cat; }
halves() { seq 400000; pause; seq 400000; }
"""
"""Shell functions that report a stream as open, and hold it until the test opens the gate."""

STREAMS = {
    "dump": ("docker exec box sh -c 'busybox seq 2000000; exit 3' | stalled", 3),
    "restore": ("halves | docker exec -i box sha256sum", 0),
    "terminal": ("docker exec -t box cat $(yes /bin/busybox | head) | stalled", 0),
    "run": ("halves | docker run --rm -i --network none busybox sh -c 'sha256sum; exit 4'", 4),
    "save": ("docker save busybox | stalled | tar -xO", 0),
    "copy": ("docker cp $(docker create busybox sh):/bin/busybox - | stalled", 0),
    "upload": (
        (
            "id=$(docker create busybox sh); tar -cC /bin busybox"
            " | { dd bs=1M count=1 iflag=fullblock status=none; pause; cat; }"
            " | docker cp - $id:/ && docker cp $id:/busybox - | tar -xO"
        ),
        0,
    ),
    "build": (
        (
            r"printf 'FROM busybox\nRUN busybox seq 500000' | DOCKER_BUILDKIT=0"
            " docker build --no-cache --network none - | { grep -m1 -x 9; pause; grep -x 500000; }"
        ),
        0,
    ),
    "logs": ("docker logs -f talker | flowing", 0),
    "wait": (
        "curl -sSND- --unix-socket $SOCKET -d '' x/containers/talker/wait | flowing | tail -1",
        0,
    ),
    "stats": ("curl -sSN --unix-socket $SOCKET x/containers/talker/stats | flowing >/dev/null", 0),
    "events": (
        (
            "sed /destroy/q < <(docker events --since $SINCE -f container=talker -f type=container"
            " | flowing)"
        ),
        0,
    ),
}
"""A script for each kind of stream, and its exit status."""

FINITE = ("dump", "restore", "terminal", "run", "save", "copy", "upload", "build")
REMOTE = (*FINITE, "logs", "events")
ENGINE_PORT = 2375

STRANGERS = """
import contextlib, resource, socket, ssl, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
out = ssl.MemoryBIO()
with contextlib.suppress(ssl.SSLWantReadError):
    ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), out, False, "x").do_handshake()
hello = out.read()
held = [socket.create_connection(("192.0.2.1", 2376)) for _ in range(2000)]
for sock in held:
    with contextlib.suppress(OSError):
        sock.send(hello)
with contextlib.suppress(OSError):
    held[-1].recv(1)
print("stalled", flush=True)
sys.stdin.read()
"""


class Node:
    """A manager with an engine, which clients reach in four ways."""

    def __init__(self, hosts, folder):
        self.lab = hosts.lab
        self.engine = hosts.engines["m1"]
        self.folder = folder
        ours = self.lab.state.run_dir("m1") / DOCKER_SOCKET
        self.sockets = {
            "engine": {"DOCKER_HOST": f"unix://{self.engine.socket}", "SOCKET": self.engine.socket},
            "ours": {"DOCKER_HOST": f"unix://{ours}", "SOCKET": ours},
            "tls": {
                "DOCKER_HOST": f"tcp://{self.lab.state.require('m1').address}:{processes.API_PORT}",
                "DOCKER_TLS_VERIFY": "1",
                "DOCKER_CERT_PATH": folder / "admin",
            },
        }
        self.sockets["engine-tls"] = self.sockets["tls"] | {
            "DOCKER_HOST": f"tcp://{self.lab.state.require('m1').address}:{ENGINE_PORT}",
            "DOCKER_CERT_PATH": folder / "operator",
        }

    def shell(self, script, socket="ours"):
        variables = (f"{name}={value}" for name, value in self.sockets[socket].items())
        result = self.lab.run("m1", "env", *variables, "bash", "-ec", script, timeout=200)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def swarm(self, *words):
        result = self.lab.run("m1", "swarm", *words)
        assert result.returncode == 0, result.stderr

    def certificate(self, name):
        path = str(self.folder / name)
        self.swarm("client-cert", "create", "--docker", "full", "--out", path, name)
        return path

    def api_processes(self):
        return processes.find_module(self.lab.state, "m1", "swarmctl.engineapi")

    def emit_event(self):
        self.engine.docker("update", "--restart", "no", "talker")

    def start(self):
        if not processes.find_module(self.lab.state, "m1", "agent"):
            self.lab.start("m1")
        eventually(lambda: self.lab.run("m1", "docker", "node", "ls").returncode, 0)

    def stop(self):
        releases.stop(self.lab, "m1")
        self.emit_event()

    def crash(self):
        self.lab.kill("m1")
        self.emit_event()

    def retire(self):
        processes.send_signal(self.api_processes(), signal.SIGTERM)

    def downgrade(self):
        release = releases.Release.extract(releases.LAST, self.folder / "release")
        releases.downgrade(self.lab, "m1", release)
        self.start()


class Clients:
    """Clients that are in the middle of their streams until :meth:`finish`."""

    def __init__(self, node, folder, stack):
        self._node = node
        self._folder = folder
        self._stack = stack
        self._since = f"{time.time():.6f}"
        self._gate = stack.enter_context((folder / "gate").open("w"))
        fcntl.flock(self._gate, fcntl.LOCK_EX)
        self.running = {}
        script = "trap 'echo last; exit 5' TERM; echo first; sleep 900 & wait"
        stack.callback(node.engine.attempt, "rm", "-f", "talker")
        node.engine.docker(
            "run", "-d", "--name", "talker", "--network", "none", "busybox", "sh", "-c", script
        )

    def _file(self, key, suffix):
        return self._folder / ".".join((*key, suffix))

    def open(self, socket, kinds, **variables):
        for kind in kinds:
            key = socket, kind
            script, _ = STREAMS[kind]
            command, env = self._node.lab.argv("m1", ["bash", "-c", FUNCTIONS + script])
            env |= self._node.sockets[socket] | variables
            env |= {
                "READY": self._file(key, "ready"),
                "GATE": self._gate.name,
                "SINCE": self._since,
            }
            with self._file(key, "out").open("w") as out, self._file(key, "err").open("w") as err:
                self.running[key] = subprocess.Popen(
                    command, env=env, stdout=out, stderr=err, start_new_session=True
                )
            self._stack.callback(kill_group, self.running[key])
        eventually(
            lambda: [key for key in self.running if not self._file(key, "ready").exists()], []
        )

    def errors(self, socket, kind):
        return self._file((socket, kind), "err").read_text()

    def ended(self):
        return {key for key, client in self.running.items() if client.poll() is not None}

    def finish(self):
        """Let the streams end, and return the exit status and output checksum of each."""
        self._gate.close()
        self._node.engine.docker("stop", "-t", "300", "talker")
        for (_, kind), client in self.running.items():
            if kind == "logs":  # The removal would race with its last line.
                client.wait(300)
        self._node.engine.docker("rm", "talker")
        eventually(self.ended, set(self.running))
        for client in self.running.values():
            kill_group(client)  # "docker events" outlives its reader.
        return {
            key: (client.returncode, hashlib.sha256(self._file(key, "out").read_bytes()).digest())
            for key, client in self.running.items()
        }

    def assert_intact(self):
        assert {key: self.errors(*key) for key in self.ended()} == {}
        results = self.finish()
        for (socket, kind), result in results.items():
            _, status = STREAMS[kind]
            _, checksum = results["engine", kind]
            assert result == (status, checksum), (socket, kind, self.errors(socket, kind))


def kill_group(client):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(client.pid, signal.SIGKILL)
    client.wait()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    ca = OperatorCa()
    (folder / "operator").mkdir()
    for name, content in zip(("ca", "cert", "key"), (ca.pem, *ca.issue()), strict=True):
        (folder / "operator" / f"{name}.pem").write_bytes(content)
    files = (f"--{key}={path}" for key, path in ca.write_server_files(folder)._asdict().items())
    flags = (f"-H=tcp://0.0.0.0:{ENGINE_PORT}", "--tlsverify", *files)
    with docker_lab("streams", "m1", flags=flags) as hosts:
        hosts.form("m1")
        node = Node(hosts, folder)
        node.certificate("admin")
        hosts.docker("m1", "run", "-d", "--name=box", "--network=none", "busybox", "sleep", "9000")
        yield node


@pytest.fixture
def clients(node, tmp_path):
    node.start()
    with contextlib.ExitStack() as stack:
        yield Clients(node, tmp_path, stack)


def test_streams_move_to_each_new_process(node, clients):
    for socket in ("engine", "ours"):
        clients.open(socket, ("dump", "restore", "run", "logs", "stats", "events"))
    for end in (node.stop, node.crash):
        before = set(node.api_processes())
        end()
        node.start()
        eventually(node.api_processes, before.isdisjoint)
    clients.assert_intact()


@pytest.mark.release
@pytest.mark.parametrize(
    ("before", "during"),
    [
        ("", "stop start"),
        ("", "crash start"),
        ("", "stop"),
        ("", "crash"),
        ("stop", "start"),
        ("", "retire start"),
        ("", "downgrade stop start"),
    ],
)
def test_every_stream_survives(node, clients, before, during):
    for step in before.split():
        getattr(node, step)()
    for socket in ("engine", "ours"):
        clients.open(socket, STREAMS)
    if not before and during.endswith("start"):  # Remote access needs the daemon.
        clients.open("tls", REMOTE)
    for step in during.split():
        getattr(node, step)()
    clients.assert_intact()
    node.start()
    eventually(lambda: len(node.api_processes()), 1)


@pytest.mark.release
def test_each_swarm_event_is_shown_once(node):
    node.start()
    since = f"--since={time.time():.6f}"
    follow = ("docker", "events", since, "-ftype=config", "--format={{.Actor.Attributes.name}}")
    command, env = node.lab.argv("m1", follow)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE))
        stack.callback(client.kill)

        def assert_shown(name):
            node.lab.run(
                "m1", "docker", "config", "create", name, "-", stdin="a"
            ).check_returncode()
            assert client.stdout.readline().decode() == f"{name}\n"

        assert_shown("first")
        for number in (signal.SIGTERM, signal.SIGKILL):
            node.lab.kill("m1", number=number)
            eventually(lambda: processes.find_module(node.lab.state, "m1", "agent"), [])
            node.start()
            assert_shown(number.name)


def tcp_timers(pid, port):
    """Return the timers of a process's connections on a port, read from copies of its sockets."""
    options = (TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_USER_TIMEOUT)
    pidfd_getfd = partial(ctypes.CDLL(None).syscall, 438)
    timers = set()
    with contextlib.ExitStack() as stack:
        process = libc.pidfd_open(pid)
        stack.callback(os.close, process)
        for path in Path(f"/proc/{pid}/fd").iterdir():
            if (copy := pidfd_getfd(process, int(path.name), 0)) < 0:
                continue
            stack.callback(os.close, copy)
            if not Path(f"/proc/self/fd/{copy}").is_socket():
                continue
            with contextlib.suppress(OSError), fromfd(copy, AF_INET6, SOCK_STREAM) as sock:
                values = tuple(sock.getsockopt(IPPROTO_TCP, option) for option in options)
                if sock.getpeername() and sock.getsockname()[1] == port:
                    timers.add(values)
    return timers


@pytest.mark.parametrize("outage", [2, pytest.param(80, marks=pytest.mark.release)])
def test_both_tls_ports_wait_for_a_paused_reader_and_a_broken_network(node, clients, outage):
    """Equal timers show what the short outage cannot."""
    for socket in ("engine", "engine-tls", "tls"):
        clients.open(socket, ("dump", "restore", "logs", "events"))
    timers = {}
    for port in (ENGINE_PORT, processes.API_PORT):
        sockets = ("ss", "-Htnp", "state", "established", f"sport = {port}")
        listing = subprocess.check_output(
            ["nsenter", f"--net={node.lab.state.netns('m1')}", *sockets]
        )
        timers[port] = tcp_timers(int(re.search(rb"pid=(\d+)", listing)[1]), port)
    assert timers[processes.API_PORT] == timers[ENGINE_PORT] != set()
    rule = f"tcp dport {ENGINE_PORT}-{processes.API_PORT} drop"
    node.shell(
        f"nft 'table ip cut {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}'"
    )
    node.retire()
    node.emit_event()
    node.shell(f"sleep {outage}; nft delete table ip cut")
    clients.assert_intact()


def test_a_burst_of_requests_passes_stalled_handshakes(node):
    def burst(socket):
        return node.shell(
            "cd $DOCKER_CERT_PATH; curl -sS --noproxy '*' -Z --parallel-immediate"
            " --parallel-max 200 --cacert ca.pem --cert cert.pem --key key.pem"
            ' "https${DOCKER_HOST#tcp}/_ping?[1-200]"',
            socket,
        )

    def megabytes():
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) / 256

    node.start()
    assert burst("tls") == burst("engine-tls") == 200 * "OK"
    eventually(lambda: len(node.api_processes()), 1)
    (pid,) = node.api_processes()
    before = megabytes()
    command, env = node.lab.argv("m1", [sys.executable, "-c", STRANGERS])
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as crowd:
        assert crowd.stdout.readline() == b"stalled\n"
        assert burst("tls") == 200 * "OK"
        stack = "services: {web: {image: busybox, deploy: {replicas: 0}}}"
        deploy = f"echo '{stack}' | docker stack deploy --resolve-image never -c - shop"
        assert "Creating service shop_web" in node.shell(deploy, "tls")
        assert len(list(Path(f"/proc/{pid}/fd").iterdir())) < MAX_HANDSHAKES + 200
        assert megabytes() - before < 150
        node.retire()
        eventually(node.api_processes, lambda pids: pid not in pids)


def test_a_cut_log_of_a_service_with_a_terminal_fails(node):
    node.start()
    node.shell(
        "docker service create -qt --name tty --no-resolve-image busybox sh -c 'echo up; sleep 900'"
    )
    with contextlib.ExitStack() as stack:
        followers = []
        for program in ("docker", "swarm"):
            command, env = node.lab.argv("m1", [program, "service", "logs", "--raw", "-f", "tty"])
            client = stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE))
            stack.callback(client.kill)
            assert client.stdout.readline().strip() == b"up"
            followers.append(client)
        node.lab.kill("m1")
        assert [client.wait(120) for client in followers] == [1, 1]
    node.start()
    node.shell("docker service rm tty")


def test_no_command_succeeds_if_the_api_process_is_killed(node, clients):
    clients.open("ours", ("terminal", "restore", "logs"))
    clients.open("tls", ("dump",))
    processes.send_signal(node.api_processes(), signal.SIGKILL)
    assert all(status for status, _ in clients.finish().values())
    assert "may be incomplete" in clients.errors("ours", "terminal")


@pytest.mark.release
def test_a_retired_process_keeps_remote_logs_and_still_checks_certificates(node, clients):
    clients.open("tls", ("logs", "events", "restore"))
    records = node.lab.state.run_dir("m1") / EXEC_STREAMS_DIRECTORY
    others = set(records.iterdir())
    clients.open("tls", ("terminal",), DOCKER_CERT_PATH=node.certificate("laptop"))
    (record,) = set(records.iterdir()) - others
    before = set(node.api_processes())
    node.retire()
    eventually(lambda: set(node.api_processes()) - before, bool)

    node.swarm("client-cert", "revoke", "laptop")
    curl = ("curl", "--unix-socket", str(node.sockets["ours"]["SOCKET"]))
    inspect = (*curl, f"x/exec/{record.name}/json")
    eventually(lambda: node.lab.run("m1", *inspect).stdout, lambda text: "be incomplete" in text)
    failed = {kind for (_, kind), (status, _) in clients.finish().items() if status}
    assert failed == {"terminal"}
    eventually(node.api_processes, before.isdisjoint)
