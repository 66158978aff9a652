"""Who may use a published port: the clients on its list, and no later program of the host."""

import contextlib
import json
import re
import signal
import subprocess
import sys

import pytest
from support.docker.docker_clients import docker_lab
from support.lab.cluster import Cluster
from support.waiting import eventually

from swarmctl.lab.processes import find_module

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.interop, pytest.mark.timeout(600)]

PYTHON = (sys.executable, "-IS", "-c")
ECHO = """
import select, socket
tcp, udp = socket.create_server(("", 7)), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 7))
while True:
    for sock in select.select([tcp, udp], [], [])[0]:
        tcp.accept()[0].close() if sock is tcp else udp.sendto(*udp.recvfrom(9))
"""
PROBE = """
import contextlib, select, socket, sys, time
def probe(target):
    kind, host, port = target.split("/")
    sock = socket.socket(10 if ":" in host else 2, 1 if kind == "tcp" else 2)
    sock.setblocking(False)
    sock.connect_ex((host, int(port)))
    with contextlib.suppress(OSError):
        kind == "udp" and sock.send(b"?")
    return sock
while True:
    probes = {target: probe(target) for target in sys.argv[1:]}
    time.sleep(0.1)
    for target, sock in probes.items():
        with sock, contextlib.suppress(OSError):
            sock.recv(9) if target.startswith("udp") else sock.getpeername()
            print(target, flush=True)
    if select.select([sys.stdin], [], [], 0)[0]:
        break
"""
"""Prints the targets that answer, again and again until its input ends."""
BIND = """
import contextlib, socket, sys
for target in sys.argv[1:]:
    kind, host, port = target.split("/")
    sock = socket.socket(10 if ":" in host else 2, 1 if kind == "tcp" else 2)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with sock, contextlib.suppress(OSError):
        sock.bind((host, int(port)))
        kind == "tcp" and sock.listen()
        print(target)
"""
CONVERSE = """
import socket, sys
sock = socket.create_connection((sys.argv[1], int(sys.argv[2])))
print("connected", flush=True)
sock.settimeout(float(input()))
sock.send(b"GET / HTTP/1.0\\r\\n\\r\\n")
print(sock.recv(4).decode())
"""

NUMBERS = {"m1": 1, "w1": 2, "friend": 3, "stranger": 4}
LIST = "10.77.0.3,fd77::3"
MESH = {f"{kind}/10.77.0.{node}/7000" for kind in ("tcp", "udp") for node in (1, 2)}
RELAYED = {f"{kind}/fd77::2/7001" for kind in ("tcp", "udp")}
BY_AGENT = MESH | RELAYED | {"tcp/10.77.0.2/7002", "tcp/10.77.0.2/8000"}
BY_ENGINE = {"tcp/10.77.0.2/8001", "tcp/fd77::2/8001"}  # the second through docker-proxy
ALL = BY_AGENT | BY_ENGINE
HELD = {
    *(f"{kind}/{ip}/7000" for kind in ("tcp", "udp") for ip in ("0.0.0.0", "127.0.0.1", "fd77::2")),
    "udp/fd77::2/7001",
    "tcp/10.77.0.2/7002",
}


def run(lab, host, script, targets):
    result = lab.run(host, *PYTHON, script, *targets, stdin="")
    assert result.returncode == 0, result.stderr
    return set(result.stdout.split())


def await_open(lab, host, targets):
    missing = set(targets)
    eventually(lambda: missing.difference_update(run(lab, host, PROBE, missing)) or missing, set())


def start(lab, host, script, *arguments):
    argv, environment = lab.argv(host, [*PYTHON, script, *arguments])
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen(argv, env=environment, text=True, **pipes)


@contextlib.contextmanager
def never_open(lab, targets):
    with start(lab, "stranger", PROBE, *targets) as process:
        yield
        assert process.communicate() == ("", "")


def has_filter(lab):
    return "drop" in lab.run("w1", "nft", "list", "table", "inet", "overswarm-clients").stdout


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("access", "m1", "w1") as hosts:
        lab = hosts.lab
        hosts.form("m1", "w1")
        for host, number in NUMBERS.items():
            if host not in hosts.engines:
                lab.add_bare(host)
            script = (
                f"ip a add 10.77.0.{number}/24 dev eth0; ip a add fd77::{number}/64 dev eth0 nodad"
            )
            assert lab.run(host, "sh", "-ec", script).returncode == 0
        create = (
            "service", "create", "-d", "--constraint", "node.role==worker", "--clients", LIST,
            "--restart-delay", "0s", "-l", "overswarm.grace=0",
        )  # fmt: skip
        with never_open(lab, ALL):
            Cluster(lab).swarm(
                "m1", *create, "--name", "echo", "-p", "7000:7", "-p", "7000:7/udp",
                "-p", "[fd77::/64]:7001:7", "-p", "[fd77::/64]:7001:7/udp",
                "-p", "mode=host,published=7002,target=7", "--", *PYTHON, ECHO,
            )  # fmt: skip
            Cluster(lab).swarm(
                "m1", *create, "--name", "web", "-p", "8000:80", "--stop-signal", "KILL",
                "-p", "mode=host,published=8001,target=80",
                "--image", "busybox", "--", "httpd", "-f", "-h", "/www",
            )  # fmt: skip
            await_open(lab, "friend", ALL)
        yield hosts


@pytest.fixture
def lab(hosts):
    return hosts.lab


def test_a_change_restarts_no_task_and_cuts_off_only_removed_clients(lab):
    cluster, update = Cluster(lab), ("service", "update", "-d", "web")
    tasks = cluster.swarm("m1", "service", "ps", "-q", "web")
    ports = {"tcp/10.77.0.1/8000", *BY_ENGINE}
    await_open(lab, "w1", {"tcp/127.0.0.1/8000", "udp/::1/7000", *BY_ENGINE})

    trace = cluster.attempt("m1", "trace", "10.77.0.4", "web", "-p", "8000")
    assert trace.returncode == 1
    cluster.swarm("m1", *trace.stdout.split("'")[-2].split()[1:], "-d")
    cluster.swarm("m1", *update, "--clients-add", "10.77.0.4,fd77::4")
    await_open(lab, "stranger", ports)
    assert "admits 10.77.0.4" in cluster.swarm("m1", "trace", "10.77.0.4", "w1", "-p", "8000")
    unpublished = cluster.attempt("m1", "trace", "10.77.0.4", "web", "-p", "99").stdout
    assert "web has no published port 99 with an allowlist" in unpublished
    (service,) = json.loads(cluster.swarm("m1", "service", "inspect", "web"))
    assert service["Endpoint"]["Ports"][0]["Clients"] == [*LIST.split(","), "10.77.0.4"]

    with contextlib.ExitStack() as stack:
        kept, cut = (
            [
                stack.enter_context(start(lab, host, CONVERSE, *port.split("/")[1:]))
                for port in ports
            ]
            for host in ("friend", "stranger")
        )
        assert {client.stdout.readline() for client in kept + cut} == {"connected\n"}
        cluster.swarm("m1", *update, "--clients", LIST, "--clients-rm", "8000=10.77.0.4")
        for node in ("m1", "w1"):
            listing = ("nft", "list", "table", "inet", "overswarm-clients")
            eventually(lambda: "10.77.0.4" in lab.run(node, *listing).stdout, False)  # noqa: B023
        assert {client.communicate("30\n")[0] for client in kept} == {"HTTP\n"}
        assert all("TimeoutError" in client.communicate("0.5\n")[1] for client in cut)
    assert cluster.swarm("m1", "service", "ps", "-q", "web") == tasks


def test_ports_stay_closed_and_held_without_rules_or_daemon(lab):
    def flush():
        """Delete our tables as ``nft flush ruleset`` does; the engine would not restore its own."""
        tables = lab.run("w1", "nft", "list", "tables").stdout.splitlines()
        script = "".join(f"delete {table}\n" for table in tables if "overswarm" in table)
        assert lab.run("w1", "nft", "-f", "-", stdin=script).returncode == 0
        eventually(lambda: has_filter(lab), True)

    # Until the filter is back, the relay completes a handshake, but has no way to the task.
    listening = {*BY_ENGINE, "tcp/fd77::2/7001"}
    with never_open(lab, ALL - listening):
        assert not run(lab, "w1", BIND, HELD)
        flush()
        with never_open(lab, listening):
            await_open(lab, "friend", ALL)
            lab.kill("w1")
            await_open(lab, "friend", ALL - RELAYED)
        for _ in range(2):  # the keeper may still be starting the first time
            flush()
        with never_open(lab, listening):
            assert not run(lab, "w1", BIND, HELD)
            lab.start("w1")
            await_open(lab, "friend", ALL)
        assert not run(lab, "w1", BIND, HELD)


@pytest.mark.release
def test_a_list_that_was_set_while_a_node_was_off_holds_from_its_start(lab):
    cluster, update = Cluster(lab), ("service", "update", "-d", "echo", "--clients")
    cluster.swarm("m1", *update, "any")
    await_open(lab, "stranger", MESH)
    lab.kill("w1", number=signal.SIGQUIT)
    eventually(lambda: find_module(lab.state, "w1", "agent"), [])
    assert run(lab, "w1", BIND, HELD) == HELD
    assert not has_filter(lab)
    cluster.swarm("m1", *update, LIST)
    with never_open(lab, ALL):
        lab.start("w1")
        await_open(lab, "friend", ALL)


@pytest.mark.release
def test_a_port_changes_hands(lab):
    cluster, port = Cluster(lab), {"tcp/10.77.0.2/7100"}
    listen = "import socket; s = socket.create_server(('', 7100)); print(flush=True); input()"
    with start(lab, "w1", listen) as program:
        program.stdout.readline()
        cluster.swarm(
            "m1", "service", "create", "-d", "--name", "late", "-p", "7100:7", "--clients", LIST,
            "--constraint", "node.role==manager", "--", *PYTHON, ECHO,
        )  # fmt: skip
        eventually(lambda: "mesh.port.in_use" in lab.state.log("w1").read_text(), True)
        await_open(lab, "stranger", port)  # the list is not for the host's own program
        report = cluster.attempt("m1", "doctor").stdout
        assert "w1: another program uses published port 7100/tcp" in report
        assert "the container that publishes it" in report  # ss does not show a held port
        advice = re.search(r"'(ss .*)'", report)[1]
        assert f"pid={program.pid}," in lab.run("w1", "sh", "-c", advice).stdout
    with never_open(lab, port):
        await_open(lab, "friend", port)
        assert not run(lab, "w1", BIND, port)
    assert "7100/tcp" not in cluster.attempt("m1", "doctor").stdout
    cluster.swarm("m1", "service", "scale", "-d", "late=0")
    eventually(lambda: run(lab, "w1", BIND, port), port)


def test_a_node_reports_its_new_name_and_its_engines_full_disk(hosts, lab):
    """Not about ports, but cheap where a worker has an engine."""
    cluster, within = Cluster(lab), hosts.engines["w1"].within
    volumes = lab.run("w1", "docker", "info", "-f", "{{.DockerRootDir}}/volumes").stdout.strip()
    script = f"hostname db-1; mount -t tmpfs -o size=1m tmpfs {volumes}"
    assert lab.run("w1", *within(["sh", "-ec", script])).returncode == 0
    try:
        eventually(lambda: "db-1" in cluster.swarm("m1", "node", "ls"), True)
        finding = f"1 of 1 MiB are free for the container engine on db-1, in {volumes}"
        eventually(lambda: cluster.attempt("m1", "doctor").stdout, lambda text: finding in text)
    finally:
        lab.run("w1", *within(["sh", "-c", f"hostname w1; umount {volumes}"]))
    eventually(lambda: "db-1" in cluster.swarm("m1", "node", "ls"), False)
