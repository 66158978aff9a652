"""Ports on some addresses, fixed addresses and task names, via stack files and flags."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys

import pytest
from support.docker.docker_clients import docker_lab
from support.lab.cluster import PROGRAM, Cluster
from support.waiting import eventually

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

STACK = """
version: "3.8"
services:
  db:
    image: busybox
    command: httpd -f -h /www
    stop_signal: KILL
    environment: [REVISION={revision}]
    ports: ["5432:80"]
    networks: [back]
    healthcheck:  # as clustered software does, it needs its peers
      test: wget -qO- http://db.1/ && wget -qO- http://db.2/
      interval: 1s
      start_period: 120s
    deploy:
      replicas: 2
      update_config: {{monitor: 1s}}
      labels:
        overswarm.publish.5432: 10.77.0.0/24, fd77::/64
        overswarm.vip: 10.50.0.10
        overswarm.address.1: 10.50.0.11
        overswarm.address.2: 10.50.0.12
        overswarm.discovery: early
        overswarm.srv.pg: "80"
        overswarm.grace: "0"
  admin:
    image: busybox
    command: httpd -f -h /www
    stop_signal: KILL
    ports: [{{target: 80, published: 9000, mode: host}}]
    networks: [back]
    deploy:
      mode: global
      labels: {{overswarm.publish: "127.0.0.1,10.77.0.0/24"}}
networks:
  back: {{driver: overlay, attachable: true, ipam: {{config: [{{subnet: 10.50.0.0/24}}]}}}}
"""
PROBE = """
import select, socket, sys
def is_open(target):
    host, _, port = target.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=2).close()
    except OSError:
        return False
    return True
rounds = 0
while not rounds or not select.select([sys.stdin], [], [], 0.05)[0]:
    rounds += 1
    print(*filter(is_open, sys.argv[1:]), flush=True)
"""
"""Prints the targets that accept connections, again and again until its input ends."""
ECHO = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
while True:
    server.sendto(*server.recvfrom(99))
"""
ASK = """
import contextlib, socket, sys
for host in sys.argv[1:]:
    client = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(1)
    with contextlib.suppress(OSError):
        client.connect((host, 5300))
        client.send(host.encode())
        print(client.recv(99).decode())
"""
"""Prints the addresses from which an echo comes."""
SRV = """
import dns.resolver, sys
print(*sorted(f"{each.target}:{each.port}" for each in dns.resolver.resolve(sys.argv[1], "SRV")))
"""
WEB = ("--", *PROGRAM, "serve", "8080")
PRIVATE = {"m1": ("10.77.0.1", "fd77::1"), "w1": ("10.77.0.2", "fd77::2")}


def add_address(lab, host, address, verb="add"):
    words = (f"{address}/64", "nodad") if ":" in address else (f"{address}/24",)
    result = lab.run(host, "ip", "address", verb, *words, "dev", "eth0")
    assert result.returncode == 0, result.stderr


def open_of(lab, host, targets):
    return set(lab.run(host, sys.executable, "-c", PROBE, *targets, stdin="").stdout.split())


def await_open(lab, host, *targets):
    def missing():
        return set(targets) - open_of(lab, host, targets)

    wait_until(lambda: not missing(), seconds=90, what=lambda: f"closed: {missing()}")


@contextlib.contextmanager
def never_open(lab, host, targets, output):
    """Keep trying to connect while the block runs."""
    argv, environment = lab.argv(host, [sys.executable, "-c", PROBE, *targets])
    with (
        output.open("w") as file,
        subprocess.Popen(argv, env=environment, stdin=subprocess.PIPE, stdout=file) as process,
    ):
        yield
    assert process.returncode == 0
    assert output.read_text().count("\n") > 1
    assert not set(output.read_text().split())


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("addr", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        for host, addresses in PRIVATE.items():
            for address in addresses:
                add_address(hosts.lab, host, address)
        yield hosts


@pytest.mark.interop
@pytest.mark.timeout(500)
def test_a_stack(hosts, tmp_path):
    lab, cluster = hosts.lab, Cluster(hosts.lab)
    public = [
        f"{lab.state.require(host).address}:{port}" for host in PRIVATE for port in (5432, 9000)
    ]
    private = [f"{address}:5432" for each in PRIVATE.values() for address in each]
    private += [f"{each[0]}:9000" for each in PRIVATE.values()]

    def deploy(revision):
        (file := tmp_path / "stack.yml").write_text(STACK.format(revision=revision))
        hosts.docker("m1", "stack", "deploy", "--resolve-image", "never", "-c", str(file), "shop")

    def inside(*argv):
        return cluster.attempt(
            "m1", "process", "run", "--rm", "--network", "shop_back", "--", *argv
        ).stdout.strip()

    def check_names():
        for name, address in (
            ("db", "10.50.0.10"),
            ("db.1", "10.50.0.11"),
            ("shop_db.2", "10.50.0.12"),
        ):
            eventually(lambda name=name: inside(*PROGRAM, "resolve", name), address)
            assert cluster.eventually_fetches("w1", "shop_back", f"http://{address}/")

    closed = [*public, "127.0.0.1:5432", "::1:5432", "::1:9000", "fd77::1:9000"]
    with never_open(lab, "w1", closed, tmp_path / "probes"):
        deploy(1)
        replicas = ["stack", "services", "shop", "--format", "{{.Name}} {{.Replicas}}"]
        hosts.until("m1", replicas, "shop_admin 2/2\nshop_db 2/2", seconds=120)
        await_open(lab, "w1", *private, "127.0.0.1:9000")
        check_names()
        assert inside(sys.executable, "-c", SRV, "_pg._tcp.db") == (
            "shop_db.1.shop_back.:80 shop_db.2.shop_back.:80"
        )

        add_address(lab, "m1", "10.77.0.11")
        add_address(lab, "m1", "fd77::11")
        await_open(lab, "w1", "10.77.0.11:5432", "fd77::11:5432", "10.77.0.11:9000")
        add_address(lab, "m1", "10.77.0.11", "del")
        table = ("nft", "list", "table", "inet", "overswarm-ports")
        eventually(lambda: "10.77.0.11" in lab.run("m1", *table).stdout, False)

        lab.kill("w1")
        add_address(lab, "w1", "10.77.0.12")
        lab.start("w1")
        await_open(lab, "m1", *private, "10.77.0.12:5432", "10.77.0.12:9000")

        deploy(2)
        state = ["service", "inspect", "shop_db", "-f", "{{.UpdateStatus.State}}"]
        hosts.until("m1", state, "completed", seconds=180)
        check_names()
        await_open(lab, "w1", *private)

    (service,) = json.loads(cluster.swarm("m1", "service", "inspect", "shop_db"))
    assert service["Endpoint"]["Ports"][0]["Addresses"] == ["10.77.0.0/24", "fd77::/64"]
    assert "10.50.0.12" in cluster.swarm("m1", "service", "inspect", "--pretty", "shop_db")
    assert "10.77.0.0/24:5432->80/tcp, [fd77::/64]:5432->80/tcp" in cluster.swarm(
        "m1", "service", "ls"
    )
    assert "127.0.0.1:9000->80/tcp" in cluster.swarm("m1", "service", "ps", "shop_admin")
    assert "->" not in hosts.docker("m1", "ps", "--format", "{{.Ports}}")

    cluster.serve("m1", "client", "shop_back")
    assert "shop_db.1." in cluster.attempt("m1", "trace", "client", "db.1").stdout

    hosts.docker("m1", "service", "scale", "-d", "shop_db=1")  # db.1 is unhealthy without its peer
    error = hosts.refusal(
        "m1", "run", "--network", "shop_back", "--ip", "10.50.0.12", "busybox", "ls"
    )
    assert "shop_db" in error
    explanation = "slot 2 of service shop_db has no running task"
    eventually(lambda: explanation in cluster.attempt("m1", "trace", "client", "db.2").stdout, True)
    cluster.remove("m1", "client")
    hosts.docker("m1", "stack", "rm", "shop")


@pytest.mark.interop
@pytest.mark.timeout(400)
def test_flags(hosts):
    lab, cluster = hosts.lab, Cluster(hosts.lab)
    public = lab.state.require("m1").address
    create = ("service", "create", "-q", "-l", "overswarm.grace=0")
    on_m1 = ("--constraint", "node.hostname==m1")

    # Neither has a network. The engine would publish the second port, were it not restricted.
    cluster.swarm("m1", *create, "--name", "web", "-p", "8080:8080", *on_m1, *WEB)
    cluster.swarm(
        "m1", *create, "--name", "solo", "-p",
        "mode=host,published=9001,target=80,address=127.0.0.1",
        *on_m1, "--stop-signal", "KILL", "--image", "busybox", "--", "httpd", "-f", "-h", "/www",
    )  # fmt: skip
    await_open(lab, "m1", "127.0.0.1:9001", f"{public}:8080")
    assert not open_of(lab, "w1", [f"{public}:9001", "10.77.0.1:9001"])

    cluster.swarm("m1", "service", "update", "-d", "--publish-add", "127.0.0.1:8080:8080", "web")
    everywhere = [f"{each}:8080" for each in ("127.0.0.1", "::1", public, *PRIVATE["w1"])]
    for host in PRIVATE:
        eventually(lambda host=host: open_of(lab, host, everywhere), {"127.0.0.1:8080"})
    (task,) = json.loads(hosts.docker("m1", "inspect", *running(hosts, "web")))
    direct = task["NetworksAttachments"][0]["Addresses"][0].partition("/")[0]
    (neighbour,) = hosts.docker("m1", "ps", "-q", "-f", "name=solo").split()
    fetch = (
        "docker",
        "exec",
        neighbour,
        "busybox",
        "timeout",
        "2",
        "wget",
        "-qO-",
        f"http://{direct}:8080/",
    )
    assert not lab.run("m1", *fetch).stdout
    assert "already published" in cluster.refused(
        "m1", "process", "run", "--network", cluster.network("blue"), "-p", "8080:80",
        "--", "true", status=125,
    )  # fmt: skip
    rolled_back = cluster.attempt("m1", "service", "rollback", "-d", "web")
    lift = ("service", "update", "--label-rm=overswarm.publish.8080/tcp", "web")
    assert f"swarm {' '.join(lift)}" in rolled_back.stderr
    assert not open_of(lab, "w1", [f"{public}:8080"])
    cluster.swarm("m1", *lift, "-d")
    await_open(lab, "w1", f"{public}:8080")
    cluster.swarm("m1", "service", "rm", "web", "solo")


@pytest.mark.interop
@pytest.mark.parametrize("mode", ["ingress", "host"])
def test_udp_on_some_addresses(hosts, mode):
    lab, cluster = hosts.lab, Cluster(hosts.lab)
    port = f"mode={mode},published=5300,target=53,protocol=udp,address=10.77.0.0/24"
    cluster.swarm(
        "m1", "service", "create", "-q", "--name", "echo", "-l", "overswarm.grace=0", "-p", port,
        "--constraint", "node.hostname==m1", "--", sys.executable, "-c", ECHO,
    )  # fmt: skip
    addresses = ("10.77.0.1", PRIVATE["m1"][1], lab.state.require("m1").address)

    def answering():
        return lab.run("w1", sys.executable, "-c", ASK, *addresses).stdout.split()

    eventually(answering, ["10.77.0.1"])
    cluster.swarm("m1", "service", "rm", "echo")
    eventually(answering, [])


def running(hosts, service):
    return hosts.docker("m1", "service", "ps", "-q", "-f", "desired-state=running", service).split()


@pytest.mark.release
@pytest.mark.interop
@pytest.mark.timeout(300)
def test_a_fixed_address_leaves_a_lost_node(hosts):
    lab, cluster = hosts.lab, Cluster(hosts.lab)
    cluster.network("six", "--ipv6", "--subnet", "10.60.0.0/24", "--subnet", "fd60::/64")
    cluster.swarm("m1", "node", "update", "--availability", "pause", "m1")
    cluster.swarm(
        "m1", "service", "create", "-q", "--name", "db", "--network", "six", "--hostname", "db",
        "--slot-address", "1=10.60.0.11,fd60::11", "--vip", "fd60::10",
        "-p", "mode=host,published=9002,target=8080,address=fd77::/64", *WEB,
    )  # fmt: skip
    await_open(lab, "m1", "fd77::2:9002")
    assert not open_of(lab, "w1", ["10.77.0.2:9002", "::1:9002"])
    cluster.swarm("m1", "node", "update", "--availability", "active", "m1")
    error = cluster.refused(
        "m1", "service", "create", "--network", "six", "--vip", "10.60.0.11", *WEB
    )
    assert "reserved for slot 1 of service db" in error

    lab.kill("w1")  # Its keeper stops the task, which frees the addresses.
    await_open(lab, "m1", "fd77::1:9002")
    urls = [f"http://{each}:8080/" for each in ("db.1", "10.60.0.11", "[fd60::11]", "[fd60::10]")]
    assert all(cluster.eventually_fetches("m1", "six", url) for url in urls)
    lab.start("w1")
    eventually(lambda: cluster.swarm("w1", "process", "ps", "-q"), "")
    assert all(cluster.eventually_fetches("w1", "six", url) for url in urls)
    cluster.swarm("m1", "service", "rm", "db")
