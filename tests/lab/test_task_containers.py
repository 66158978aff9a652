"""Tasks as containers of Docker: what users and tools see of them, and what they see."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.application.etcd import etcd_image
from support.docker.docker_clients import DockerLab
from support.lab.labs import clean_lab
from support.lab.releases import stop
from support.waiting import eventually

from swarmctl.lab.engine import DockerEngine, destroy_engines, require_engine, start_engines
from swarmctl.lab.image import IMAGE
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

WEB = (IMAGE, "httpd", "-f", "-p", "80", "-h", "/www")
HOSTS = ("m1", "w1")
TASKS = ("service", "ps", "--no-trunc", "--format", "{{.Node}} {{.CurrentState}} {{.Error}}")


@dataclass(frozen=True, slots=True)
class Swarm:
    hosts: DockerLab
    engines: dict[str, DockerEngine]

    def docker(self, *words: str, host: str = "m1", stdin: str | None = None) -> str:
        return self.hosts.docker(host, *words, stdin=stdin)

    def create(self, name: str, *words: str, host: str = "m1") -> str:
        """Create a service with one task on a host; return its container once the task runs."""
        self.docker(
            "service", "create", "-d", "--name", name, "--no-resolve-image",
            "--stop-signal", "KILL",
            "--constraint", f"node.hostname=={host}", *words,
        )  # fmt: skip
        self.eventually(
            r"^Running", "service", "ps", "--format", "{{.CurrentState}}{{.Error}}", name
        )
        (container,) = self.docker("ps", "-q", "-f", f"name=^{name}\\.", host=host).split()
        return container

    def eventually(self, pattern: str, *words: str, host: str = "m1", seconds: float = 60) -> str:
        """Repeat a command until its output matches; return that."""
        seen = [""]

        def matches() -> bool:
            result = self.hosts.lab.run(host, "docker", *words)
            seen[0] = result.stdout + result.stderr
            return re.search(pattern, seen[0]) is not None

        wait_until(matches, seconds=seconds, what=lambda: f"{words}: {seen[0]}")
        return seen[0]

    def inspect(self, container: str) -> Any:
        return json.loads(self.docker("inspect", container))[0]

    def engine(self, host: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command on the engine's own socket."""
        socket = self.hosts.lab.state.engine_socket(host)
        return self.hosts.lab.run(host, "docker", "-H", f"unix://{socket}", *words)

    def address(self, host: str) -> str:
        return self.hosts.lab.state.require(host).address


@pytest.fixture(scope="module")
def shared() -> Iterator[Swarm]:
    require_engine()
    with clean_lab("task") as lab:
        lab.build(HOSTS)
        engines = start_engines(lab, HOSTS, "--label=disk=ssd", "--node-generic-resource=GPU=first")
        try:
            swarm = Swarm(DockerLab(lab), engines)
            swarm.hosts.form(*HOSTS)
            swarm.docker("network", "create", "-d", "overlay", "--subnet", "10.66.0.0/24", "front")
            swarm.docker("network", "create", "-d", "overlay", "--internal", "back")
            yield swarm
        finally:
            destroy_engines(engines.values())


@pytest.fixture
def swarm(shared: Swarm) -> Iterator[Swarm]:
    """Check after a test that its tasks left no containers or networks on the engines."""
    yield shared
    if services := shared.docker("service", "ls", "-q").split():
        shared.docker("service", "rm", *services)
    for host in HOSTS:
        shared.eventually(r"\A\Z", "ps", "-aq", "-f", "label=com.docker.swarm.task", host=host)
        wait_until(
            lambda host=host: not {"front", "back", "ingress", "lan"} & set(names(shared, host)),
            seconds=30,
            what=lambda host=host: f"{host} keeps {names(shared, host)}",
        )


def names(swarm: Swarm, host: str) -> list[str]:
    return swarm.engine(host, "network", "ls", "--format", "{{.Name}}").stdout.split()


@pytest.mark.distribution
def test_a_task_is_one_container_with_its_networks_ports_and_names(swarm: Swarm) -> None:
    db = swarm.create(
        "db", "--network", "front", "--network", "back", "--hostname", "db{{.Task.Slot}}",
        "-p", "8080:80", "-p", "mode=host,published=8099,target=80", *WEB,
    )  # fmt: skip
    client = swarm.create("client", "--network", "front", *WEB, host="w1")
    networks = swarm.inspect(db)["NetworkSettings"]["Networks"]
    assert networks.keys() == {"front", "back"}
    addresses = {network["IPAddress"] for network in networks.values()}
    task = json.loads(swarm.docker("inspect", swarm.docker("service", "ps", "-q", "db")))[0]
    assert addresses < {each["Addresses"][0].split("/")[0] for each in task["NetworksAttachments"]}
    assert set(swarm.docker("exec", db, "hostname", "-i").split()) <= addresses
    assert "8099" in swarm.docker("port", db)
    for name in ("db", "db1", "tasks.db", db):
        swarm.eventually("^hello", "exec", client, "wget", "-qO-", f"http://{name}/", host="w1")
    for host, port in (("m1", 8099), ("m1", 8080), ("w1", 8080)):
        url = f"http://{swarm.address(host)}:{port}/"
        swarm.hosts.until_served("w1", url, "hello from docker\n")
    assert swarm.docker("exec", client, "hostname", host="w1") == client
    for fixed in ((), ("--ip", "10.66.0.200"), ("--ip", networks["front"]["IPAddress"])):
        refused = swarm.engine("m1", "run", "--rm", "--network", "front", *fixed, IMAGE, "ls")
        assert "not manually attachable" in refused.stderr


def test_a_task_and_its_followed_log_outlast_restarts(swarm: Swarm, tmp_path: Path) -> None:
    """First its container is restarted, then its node's daemon, then the container again."""
    lab, log = swarm.hosts.lab, tmp_path / "log"
    container = swarm.create(
        "web", "--network", "front", "--label", "overswarm.outbound=none",
        "-p", "8095:80", "-p", "mode=host,published=8096,target=80",
        IMAGE, "sh", "-c", "echo started; exec httpd -f -h /www", host="w1",
    )  # fmt: skip
    task = swarm.docker("service", "ps", "-q", "web")

    def restart() -> None:
        swarm.docker("restart", container, host="w1")
        pid = int(swarm.docker("inspect", "-f", "{{.State.Pid}}", container, host="w1"))
        eventually(lambda: swarm.inspect(task)["Status"]["ContainerStatus"]["PID"], pid)
        for host, port in (("m1", 8095), ("w1", 8096)):
            url = f"http://{swarm.address(host)}:{port}/"
            swarm.hosts.until_served("m1", url, "hello from docker\n")

    api = f"unix://{lab.state.run_dir('m1')}/docker.sock"
    follow = ["docker", "-H", api, "service", "logs", "--raw", "--follow", "--tail", "1", "web"]
    with log.open("w") as output, subprocess.Popen(follow, stdout=output) as follower:
        try:
            eventually(log.read_text, "started\n")
            restart()
            eventually(log.read_text, "started\nstarted\n")
            stop(lab, "w1")
            swarm.engine("w1", "exec", container, "sh", "-c", "busybox seq 2 >/proc/1/fd/1")
            lab.start("w1")
            eventually(log.read_text, "started\nstarted\n1\n2\n")
            restart()
            eventually(log.read_text, "started\nstarted\n1\n2\nstarted\n")
        finally:
            follower.kill()
    assert swarm.docker("service", "ps", "-q", "web") == task


@pytest.mark.release
def test_a_container_restarts_while_its_daemon_starts(swarm: Swarm) -> None:
    """The limit on attempts keeps the task if its keeper sees the exit."""
    lab = swarm.hosts.lab
    container = swarm.create(
        "web", "--network", "front", "--label", "overswarm.outbound=none",
        "-p", "8095:80", "-p", "mode=host,published=8096,target=80",
        "--restart-max-attempts", "3", *WEB, host="w1",
    )  # fmt: skip
    task = swarm.docker("service", "ps", "-q", "web")
    for _ in range(3):
        stop(lab, "w1")
        with ThreadPoolExecutor() as pool:  # Docker waits for its network driver.
            restarting = pool.submit(swarm.engine, "w1", "restart", container)
            lab.start("w1")
            assert restarting.result().stderr == ""
        for host, port in (("m1", 8095), ("w1", 8096)):
            url = f"http://{swarm.address(host)}:{port}/"
            swarm.hosts.until_served("m1", url, "hello from docker\n")
    assert swarm.docker("service", "ps", "-q", "web") == task


def test_running_tasks_follow_a_new_balancing_label(swarm: Swarm) -> None:
    script = "hostname >/www/index.html; exec httpd -f -h /www"
    client = swarm.create("web", "--network", "front", IMAGE, "sh", "-c", script)
    swarm.docker("service", "scale", "-d", "web=2")

    def backends() -> set[str]:
        fetch = "for _ in $(busybox seq 30); do wget -qO- http://web/; done"
        return set(swarm.docker("exec", client, "sh", "-c", fetch).split())

    both = eventually(backends, lambda seen: len(seen) == 2)
    swarm.docker("service", "update", "-d", "--label-add", "overswarm.affinity=client", "web")
    eventually(backends, lambda seen: len(seen) == 1)
    swarm.docker("service", "update", "-d", "--label-rm", "overswarm.affinity", "web")
    eventually(backends, both)


@pytest.mark.release
def test_start_first_keeps_the_old_task_if_the_new_one_never_listens(swarm: Swarm) -> None:
    """The new one opens another port, and crashes after the time that other tasks get."""
    script = '[ "$TYPO" ] || exec httpd -f; httpd -p 9090; sleep 4; exit 1'
    order = ("--update-order", "start-first", "--update-failure-action", "rollback")
    good = swarm.create("web", "-p", "8097:80", *order, IMAGE, "sh", "-c", script)
    swarm.docker("service", "update", "-d", "--env-add", "TYPO=1", "web")
    swarm.eventually("rollback_completed", "service", "inspect", "web")
    assert swarm.docker("ps", "-q", "-f", "name=^web") == good


@pytest.mark.release
def test_a_service_without_tasks_keeps_its_name(swarm: Swarm) -> None:
    swarm.docker(
        "service", "create", "-d", "--name", "idle", "--no-resolve-image", "--replicas", "0",
        "--network", "name=front,alias=lazy", *WEB,
    )  # fmt: skip
    vip = swarm.docker(
        "service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "idle"
    )
    script = "nslookup -type=a idle.; nslookup -type=a lazy.; exec httpd -f"
    proxy = swarm.create("proxy", "--network", "front", IMAGE, "sh", "-c", script, host="w1")
    answer = f"Address: {vip.split('/')[0]}"
    eventually(lambda: swarm.docker("logs", proxy, host="w1").count(answer), 2)
    swarm.docker("service", "rm", "idle")
    swarm.eventually("NXDOMAIN", "exec", proxy, "nslookup", "-type=a", "idle.", host="w1")


def test_outbound_access_and_ports_where_the_engine_provides_none(swarm: Swarm) -> None:
    swarm.docker("network", "create", "-d", "overlay", "--ipv6", "--subnet", "fd00:66::/64", "six")
    for name, network, port in (("six", "six", 8091), ("hidden", "back", 8092)):
        ports = ("-p", f"{port}:80", "-p", f"mode=host,published={port + 100},target=80")
        container = swarm.create(name, "--network", network, *ports, *WEB)
        swarm.docker("exec", container, "ping", "-c1", "-W5", swarm.address("w1"))
        for published in (port, port + 100):
            url = f"http://{swarm.address('m1')}:{published}/"
            swarm.hosts.until_served("w1", url, "hello from docker\n")
        assert ("default" in swarm.docker("exec", container, "ip", "-6", "route")) is (
            name == "six"
        )


def test_networks_of_the_node(swarm: Swarm) -> None:
    swarm.create("outside", "--network", "host", IMAGE, "httpd", "-f", "-p", "8093", "-h", "/www")
    swarm.hosts.until_served("m1", "http://127.0.0.1:8093/", "hello from docker\n")
    bridged = swarm.create("bridged", "--network", "bridge", *WEB)
    assert swarm.inspect(bridged)["NetworkSettings"]["Networks"].keys() == {"bridge"}
    swarm.docker("network", "create", "--config-only", "--subnet", "10.67.0.0/24", "lan-config")
    swarm.docker(
        "network",
        "create",
        "-d",
        "bridge",
        "--scope",
        "swarm",
        "--config-from",
        "lan-config",
        "lan",
    )
    both = swarm.create("both", "--network", "lan", "--network", "front", *WEB)
    networks = swarm.inspect(both)["NetworkSettings"]["Networks"]
    assert {name: each["IPAddress"][:8] for name, each in networks.items()} == {
        "lan": "10.67.0.",
        "front": "10.66.0.",
    }


@pytest.mark.release
def test_a_network_whose_name_is_taken_in_the_engine(swarm: Swarm) -> None:
    assert swarm.engine("w1", "network", "create", "taken").returncode == 0
    swarm.docker("network", "create", "-d", "overlay", "--subnet", "10.68.0.0/24", "taken")
    container = swarm.create("guest", "--network", "taken", *WEB, host="w1")
    assert swarm.docker("exec", container, "hostname", "-i", host="w1").startswith("10.68.0.")


def test_the_engines_socket_templates_and_logs(swarm: Swarm) -> None:
    swarm.docker("secret", "create", "word", "-", stdin="sesame")
    template = '{{.Service.Name}} {{env "OS"}} {{secret "word"}}'
    swarm.docker("config", "create", "--template-driver", "golang", "greeting", "-", stdin=template)
    container = swarm.create(
        "tool", "--secret", "word", "--config", "greeting", "-e", "OS=linux",
        "--log-driver", "json-file", "--log-opt", "max-size=10m", "--log-opt", "env=OS",
        "--mount", "type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock",
        IMAGE, "sh", "-c", "busybox seq 5000; exec httpd -f",
    )  # fmt: skip
    assert swarm.docker("exec", container, "cat", "/greeting") == "tool linux sesame"
    host = swarm.inspect(container)["HostConfig"]
    assert host["LogConfig"]["Config"]["max-size"] == "10m"
    ours = (swarm.hosts.lab.state.run_dir("m1") / "docker.sock").stat().st_ino
    assert swarm.docker("exec", container, "ls", "-i", "/var/run/docker.sock").split()[0] == str(
        ours
    )
    swarm.eventually("5000", "logs", "--tail", "1", container)  # the engine stores lines later
    lines = swarm.docker("service", "logs", "--raw", "tool").splitlines()
    assert lines == [str(number) for number in range(1, 5001)]
    assert "OS=linux 5000" in swarm.docker("service", "logs", "--details", "--tail", "1", "tool")


@pytest.mark.release
def test_a_stopped_container_starts_after_its_network_was_pruned(swarm: Swarm) -> None:
    swarm.docker(
        "network", "create", "-d", "overlay", "--attachable", "--subnet", "10.69.0.0/24", "open"
    )
    wait_until(lambda: "open" in names(swarm, "w1"), seconds=20, what="w1 lacks the network")
    fixed = ("--network", "open", "--ip", "10.69.0.9")
    assert swarm.engine("w1", "run", "--name", "box", *fixed, IMAGE, "ls").returncode == 0
    assert "open" in swarm.engine("w1", "network", "prune", "-f").stdout
    swarm.eventually("bin", "start", "-a", "box", host="w1")
    assert "10.69.0.9" in swarm.docker("inspect", "box", host="w1")
    swarm.docker("rm", "box", host="w1")


def test_a_task_gets_the_gpu_of_a_labelled_engine(swarm: Swarm) -> None:
    wishes = ("--generic-resource=GPU=1", "--constraint=engine.labels.disk==ssd")
    container = swarm.create("gpu", *wishes, *WEB)
    assert "DOCKER_RESOURCE_GPU=first" in swarm.inspect(container)["Config"]["Env"]
    engine = swarm.inspect("m1")["Description"]["Engine"]
    release = swarm.engine("m1", "version", "--format", "{{.Server.Version}}").stdout.strip()
    columns = ("--format", "{{.EngineVersion}} {{.OverswarmVersion}}", "-f", "name=m1")
    listed = swarm.hosts.lab.run("m1", "swarm", "node", "ls", *columns).stdout
    assert listed.split() == [release, engine["Labels"]["overswarm.version"]]
    plugins = {(each["Type"], each["Name"]) for each in engine["Plugins"]}
    assert {("Volume", "local"), ("Log", "json-file"), ("Network", "macvlan")} <= plugins


def on_w1(swarm: Swarm, name: str, *words: str) -> str:
    """Create a service whose task runs on w1, but may move; return its container."""
    swarm.docker("node", "update", "--availability", "pause", "m1")
    try:
        swarm.docker("service", "create", "-d", "--name", name, "--no-resolve-image", *words)
        swarm.eventually("^w1 Running", *TASKS, name)
    finally:
        swarm.docker("node", "update", "--availability", "active", "m1")
    return swarm.docker("ps", "-q", "-f", f"name=^{name}\\.", host="w1")


@pytest.mark.release
def test_a_stopped_engine_loses_its_tasks_and_says_so(swarm: Swarm) -> None:
    """The command exits with 0 on SIGTERM, which on-failure must not treat as completion."""
    script = "trap 'exit 0' TERM; echo ready; sleep 1000 & wait"
    policy = ("--restart-condition", "on-failure", "--restart-delay", "1s")
    on_w1(swarm, "web", *policy, IMAGE, "sh", "-c", script)
    swarm.eventually("ready", "service", "logs", "web")  # until then, it would ignore SIGTERM
    swarm.engines["w1"].stop()
    try:
        tasks = swarm.eventually("^m1 Running", *TASKS, "web")
        assert re.search("w1 Shutdown.*the container (ended while|was stopped with) its", tasks)
        swarm.docker("service", "update", "-d", "--constraint-add", "node.hostname==w1", "web")
        swarm.eventually("the container engine is down on 1 node", *TASKS, "web")
        assert "has not answered since" in swarm.inspect("w1")["Status"]["Message"]
        for host, name in (("m1", "w1"), ("w1", "this node")):
            assert f"{name} runs no images" in swarm.hosts.lab.run(host, "swarm", "doctor").stdout
    finally:
        swarm.engines["w1"].start()
    swarm.eventually("^w1 Running", *TASKS, "web")


@pytest.mark.release
def test_a_stopping_engine_gives_a_task_its_grace_period(swarm: Swarm, tmp_path: Path) -> None:
    """The task needs more than the 15 seconds that Docker would otherwise wait."""
    script = "trap 'sleep 17; echo >/out/saved; exit' TERM; echo ready; sleep 1000 & wait"
    options = ("--stop-grace-period=1m", f"--mount=type=bind,src={tmp_path},dst=/out")
    swarm.create("db", "--stop-signal=TERM", *options, IMAGE, "sh", "-c", script, host="w1")
    swarm.eventually("ready", "service", "logs", "db")
    swarm.engines["w1"].stop()
    is_saved = (tmp_path / "saved").exists()
    swarm.engines["w1"].start()
    assert is_saved


@pytest.fixture
def live_restore(shared: Swarm) -> Iterator[DockerEngine]:
    """Run w1's engine with --live-restore. List it before ``swarm``, which removes the tasks."""
    engine = shared.engines["w1"]
    engine.stop()
    engine.start("--live-restore")
    yield engine
    engine.stop()
    engine.start()
    wait_until(
        lambda: "has not answered" not in shared.inspect("w1")["Status"].get("Message", ""),
        seconds=60,
        what="w1 still reports that its engine is down",
    )


@pytest.mark.release
def test_only_replaceable_tasks_leave_an_engine_that_hangs(
    live_restore: DockerEngine, swarm: Swarm
) -> None:
    engine = live_restore
    try:
        options = ("--network", "front", "--stop-signal", "KILL", "--restart-delay", "1s")
        container = on_w1(swarm, "web", *options, *WEB)
        client = swarm.create("client", "--network", "front", *WEB)
        engine.stop()
        engine.start("--live-restore")
        swarm.eventually("^hello", "exec", client, "wget", "-qO-", "http://web/")
        assert re.fullmatch("w1 Running.*", swarm.docker(*TASKS, "web"))
        swarm.create("pinned", "--network", "front", *WEB, host="w1")
        pid = swarm.docker("inspect", "-f", "{{.State.Pid}}", container, host="w1")
        process = engine.proc / pid
        assert process.exists()
        engine.signal(signal.SIGSTOP)
        tasks = swarm.eventually("^m1 Running", *TASKS, "web", seconds=90)
        assert re.search("w1 Shutdown.*the container engine did not answer", tasks)
        swarm.eventually("^hello", "exec", client, "wget", "-qO-", "http://web/")
        wait_until(lambda: not process.exists(), seconds=30, what="the replaced task still runs")
        swarm.eventually("^hello", "exec", client, "wget", "-qO-", "http://pinned/")
        engine.signal(signal.SIGCONT)
        swarm.eventually("^exited", "inspect", "-f", "{{.State.Status}}", container, host="w1")
        swarm.eventually(r"\Aw1 Running.*\n\Z", *TASKS, "pinned")
    finally:
        engine.signal(signal.SIGCONT)
        engine._dockerd.send_signal(signal.SIGCONT)  # nsenter stops itself with its child


ETCD_STACK = """
version: "3.8"
services:
  etcd:
    image: etcd
    hostname: "etcd{{.Task.Slot}}"
    stop_signal: KILL
    command: etcd
    environment:
      ETCD_NAME: "etcd{{.Task.Slot}}"
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd{{.Task.Slot}}:2380"
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd{{.Task.Slot}}:2379"
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    deploy: {replicas: 3}
"""


@pytest.mark.release
def test_etcd_finds_its_peers_by_hostname(swarm: Swarm) -> None:
    image = etcd_image()
    for host in HOSTS:
        socket = swarm.hosts.lab.state.engine_socket(host)
        command = ["docker", "-H", f"unix://{socket}", "import", "-", "etcd"]
        subprocess.run(command, input=image, capture_output=True, check=True, timeout=120)
    swarm.docker("stack", "deploy", "--resolve-image", "never", "-c", "-", "kv", stdin=ETCD_STACK)
    swarm.eventually("3/3", "service", "ls", seconds=120)
    first, second = (swarm.docker("ps", "-qf", "name=kv_etcd", host=h).split()[0] for h in HOSTS)
    swarm.eventually("OK", "exec", first, "etcdctl", "put", "answer", "42")
    for slot in (1, 2, 3):
        endpoint = f"--endpoints=http://etcd{slot}:2379"
        swarm.eventually(
            "answer\n42", "exec", second, "etcdctl", endpoint, "get", "answer", host="w1"
        )


NAME_SERVER = """
import socket, sys, dns.message, dns.rrset
zone = {"ldap.corp.test.": "198.51.100.7", "nas.": "198.51.100.8", "api.corp.test.": sys.argv[1]}
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("", 53))
while True:
    data, client = server.recvfrom(512)
    reply = dns.message.make_response(dns.message.from_wire(data))
    if (name := str(reply.question[0].name)) in zone:
        reply.answer.append(dns.rrset.from_text(name, 5, "IN", "A", zone[name]))
    server.sendto(reply.to_wire(), client)
"""


def test_a_name_server_on_the_overlay(swarm: Swarm) -> None:
    create = ("swarm", "service", "create", "-d", "--name", "ns", "--network", "front")
    server = (sys.executable, "-c", NAME_SERVER, swarm.address("m1"))
    swarm.hosts.lab.run("m1", *create, "--", *server).check_returncode()
    vip = swarm.docker("service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "ns")
    dns = ("--dns", vip.partition("/")[0], "--dns-search", "corp.test")
    client = swarm.create("client", "--network", "front", *dns, *WEB, host="w1")
    rule = ("--label", "overswarm.outbound=all to api.corp.test")
    limited = swarm.create("limited", "--network", "front", *dns, *rule, *WEB, host="w1")
    for name, answer in (
        ("ldap", r"198\.51\.100\.7"),
        ("nas.", r"198\.51\.100\.8"),
        ("ns.", r"10\.66\."),
    ):
        for container in (client, limited):
            swarm.eventually(answer, "exec", container, "nslookup", "-type=a", name, host="w1")
    ping = ("exec", limited, "ping", "-c1", "-W1", swarm.address("m1"))
    assert swarm.engine("w1", *ping).returncode
    swarm.docker("exec", limited, "nslookup", "-type=a", "api.corp.test.", host="w1")
    swarm.eventually("1 packets received", *ping, host="w1")


@pytest.mark.release
def test_tasks_use_a_subnet_that_was_added_later(swarm: Swarm) -> None:
    swarm.docker("network", "create", "-d", "overlay", "--subnet", "10.70.0.0/29", "small")
    first = swarm.create("many", "--network", "small", *WEB)
    grow = ("swarm", "network", "update", "--subnet", "10.70.1.0/24", "small")
    swarm.hosts.lab.run("m1", *grow).check_returncode()
    swarm.docker("service", "scale", "-d", "many=6")
    swarm.eventually("6/6", "service", "ls")
    containers = swarm.docker("ps", "-q", "-f", "name=many").split()
    newest = max(swarm.docker("exec", container, "hostname", "-i") for container in containers)
    assert newest.startswith("10.70.1.")
    swarm.eventually("^hello", "exec", first, "wget", "-qO-", f"http://{newest}/")


def test_a_task_whose_ingress_network_is_refused_fails_with_the_reason(swarm: Swarm) -> None:
    """The agent connects that network itself, while the engine is connecting the other."""

    def replace_ingress(*options: str) -> None:
        swarm.docker("network", "rm", "ingress", stdin="y\n")
        swarm.docker("network", "create", "-d", "overlay", "--ingress", *options, "ingress")

    replace_ingress("--opt", "encrypted")
    try:
        swarm.docker(
            "service", "create", "-d", "--name", "sealed", "--no-resolve-image",
            "--stop-signal", "KILL", "--restart-condition", "none",
            "--network", "front", "-p", "8080:80", *WEB,
        )  # fmt: skip
        task = swarm.eventually(r"Running|Failed|Rejected", *TASKS, "sealed", seconds=180)
        report = " ".join(swarm.hosts.lab.run("m1", "swarm", "doctor").stdout.split())
        assert ("has no ESP" if "lacks IPsec" in report else "Running") in task
    finally:
        swarm.docker("service", "rm", "sealed")
        for host in HOSTS:
            swarm.eventually(r"\A\Z", "ps", "-aq", "-f", "name=^sealed", host=host)
        replace_ingress()
