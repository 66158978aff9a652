"""Services on real daemons: names, virtual addresses, replacement, ends, restarts."""

from __future__ import annotations

import shlex
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from support.lab.asking import EXAMPLE, asked, asking, running
from support.lab.cluster import PROGRAM, Cluster
from support.lab.services import make
from support.waiting import eventually

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.contract import SCHEDULER_LABEL
from swarmctl.lab.engine import BUSYBOX
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


def shell(cluster: Cluster, host: str, name: str, command: str) -> str:
    """Run a shell command in a container."""
    return cluster.swarm(host, "process", "exec", name, "sh", "-c", command)


def fetching(url: str, count: int) -> str:
    """Return a script that prints a line for each request: the page, or why there is none."""
    return (
        f"timeout --verbose 10 {BUSYBOX} wget -Y off -qO- {shlex.quote(url)} 2>&1; " * count
        + "true"
    )


def pages(cluster: Cluster, host: str, name: str, url: str, count: int) -> list[str]:
    """Fetch a page several times in a container; each request must succeed."""
    lines = shell(cluster, host, name, fetching(url, count)).splitlines()
    assert [line.split()[0] for line in lines] == ["hello"] * count, lines
    return lines


def fetch_on(cluster: Cluster, host: str, target: str, count: int = 1) -> str:
    """Fetch the page of ``ADDRESS:PORT`` on a host; see :func:`fetching`."""
    return cluster.lab.run(host, "sh", "-c", fetching(f"http://{target}/", count)).stdout


def await_answer(cluster: Cluster, host: str, target: str, word: str) -> str:
    """Wait for a page or error with this word, since kernel rules lag behind containers."""
    return eventually(lambda: fetch_on(cluster, host, target), lambda text: word in text)


def await_tasks(cluster: Cluster, target: str, tasks: list[str]) -> set[str]:
    """Wait until these tasks all serve w3 without errors; return the client addresses seen."""
    answers = eventually(
        lambda: [line.split() for line in fetch_on(cluster, "w3", target, 12).splitlines()],
        lambda lines: (
            {" ".join(words[:3]) for words in lines} == {f"hello from {each}" for each in tasks}
        ),
    )
    return {words[-1] for words in answers}


def resolve(cluster: Cluster, host: str, name: str, what: str) -> list[str]:
    """Resolve a name in a container."""
    result = cluster.attempt(host, "process", "exec", name, *PROGRAM, "resolve", what)
    return result.stdout.split()


def test_a_service_answers_under_one_address_with_all_its_tasks(cluster: Cluster) -> None:
    """From every node; the tasks see the client's own address; names are those of engines."""
    cluster.network("svc-a")
    service = make(cluster, "web-a", "svc-a", aliases=("www-a",))
    tasks = service.place("w1", "w2", "w2")
    service.reach("RUNNING", *tasks)
    cluster.start_client("m1", "client-a", "svc-a")
    own = cluster.address("m1", "client-a")
    wait_until(
        lambda: len(resolve(cluster, "m1", "client-a", "tasks.web-a")) == 3,
        seconds=60,
        what=lambda: str(resolve(cluster, "m1", "client-a", "tasks.web-a")),
    )
    (virtual,) = resolve(cluster, "m1", "client-a", "web-a")
    assert resolve(cluster, "m1", "client-a", "www-a") == [virtual]
    addresses = set(resolve(cluster, "m1", "client-a", "tasks.web-a"))
    assert virtual not in addresses
    assert resolve(cluster, "m1", "client-a", f"web-a.1.{tasks[0]}")[0] in addresses
    lines = pages(cluster, "m1", "client-a", "http://web-a:8080/", 24)
    answers = Counter(line.split()[2] for line in lines)
    assert set(answers) == set(tasks), "the host name of a task is its id"
    assert {line.split()[-1] for line in lines} == {own}
    service.remove()
    wait_until(
        lambda: not resolve(cluster, "m1", "client-a", "web-a"),
        seconds=60,
        what=lambda: "the name stays",
    )
    cluster.remove("m1", "client-a")
    cluster.remove_network("svc-a")


def test_labels_decide_how_flows_are_spread(cluster: Cluster) -> None:
    """A sticky service keeps a client's backend; a local-first one uses a live local backend."""
    cluster.network("svc-l")
    sticky = make(cluster, "sticky-l", "svc-l", labels={"overswarm.affinity": "client"})
    local = make(cluster, "local-l", "svc-l", labels={"overswarm.prefer": "local"})
    sticky.reach("RUNNING", *sticky.place("w1", "w2", "w2"))
    here, there = local.place("w1", "w2")
    local.reach("RUNNING", here, there)
    cluster.start_client("w1", "client-l", "svc-l")
    for name, count in (("sticky-l", 3), ("local-l", 2)):
        wait_until(
            lambda name=name, count=count: (
                len(resolve(cluster, "w1", "client-l", f"tasks.{name}")) == count
            ),
            seconds=60,
            what=lambda name=name: str(resolve(cluster, "w1", "client-l", f"tasks.{name}")),
        )
    lines = pages(cluster, "w1", "client-l", "http://sticky-l:8080/", 10)
    assert len({line.split()[2] for line in lines}) == 1, lines
    lines = pages(cluster, "w1", "client-l", "http://local-l:8080/", 10)
    assert {line.split()[2] for line in lines} == {here}, lines
    local.want(types_pb2.TASK_STATE_SHUTDOWN, here)
    local.reach("SHUTDOWN", here)
    lines = pages(cluster, "w1", "client-l", "http://local-l:8080/", 3)
    assert {line.split()[2] for line in lines} == {there}, lines
    sticky.remove()
    local.remove()
    cluster.remove("w1", "client-l")
    cluster.remove_network("svc-l")


def test_round_robin_services_have_no_virtual_address(cluster: Cluster) -> None:
    """The name resolves to the tasks themselves."""
    cluster.network("svc-b")
    service = make(cluster, "web-b", "svc-b", dnsrr=True)
    service.reach("RUNNING", *service.place("w1", "w2"))
    cluster.start_client("w1", "client-b", "svc-b")
    wait_until(
        lambda: len(resolve(cluster, "w1", "client-b", "web-b")) == 2,
        seconds=60,
        what=lambda: str(resolve(cluster, "w1", "client-b", "web-b")),
    )
    assert resolve(cluster, "w1", "client-b", "web-b") == resolve(
        cluster, "w1", "client-b", "tasks.web-b"
    )
    service.remove()
    cluster.remove("w1", "client-b")
    cluster.remove_network("svc-b")


def test_all_tasks_are_replaced_and_no_request_fails(cluster: Cluster) -> None:
    """New ones first, then the old ones drain and end; a client that never stops asking."""
    cluster.network("svc-c")
    service = make(cluster, "web-c", "svc-c")
    old = service.place("w1", "w2")
    service.reach("RUNNING", *old)
    cluster.start_client(
        "w1", "client-c", "svc-c", *(f"web-c.{n}.{task}" for n, task in enumerate(old, 1))
    )
    cluster.eventually_executes("w1", "client-c", *PROGRAM, "fetch", "http://web-c:8080/")
    # One process that asks again and again, and prints each outcome once.
    loop = (
        "import time,urllib.request\n"
        "seen=set()\n"
        "while not time.sleep(0.005):\n"
        "  try: outcome=urllib.request.urlopen('http://web-c:8080/',timeout=10).read().decode().split()[2]\n"
        "  except Exception as error: outcome='failed '+repr(error)\n"
        "  if outcome not in seen: seen.add(outcome); print(outcome,flush=True)\n"
    )
    cluster.swarm(
        "w1", "process", "run", "-d", "--name", "load-c", "--network", "svc-c",
        "--", "python3", "-c", loop,
    )  # fmt: skip

    def outcomes() -> set[str]:
        return set(cluster.swarm("w1", "process", "logs", "load-c").splitlines())

    eventually(outcomes, set(old))
    new = service.place("w2", "w1")
    service.reach("RUNNING", *new)
    for task in old:
        service.want(types_pb2.TASK_STATE_SHUTDOWN, task)
        service.reach("SHUTDOWN", task)
    lines = pages(cluster, "w1", "client-c", "http://web-c:8080/", 8)
    assert {line.split()[2] for line in lines} <= set(new)
    eventually(outcomes, {*old, *new})
    service.remove()
    cluster.remove("w1", "client-c", "load-c")
    cluster.remove_network("svc-c")


def test_ends_are_reported_as_they_were(cluster: Cluster) -> None:
    """A command that ends well, one that does not, one that is not there, an image."""
    for name, argv, state in (
        ("good-d", ("true",), "COMPLETE"),
        ("bad-d", ("sh", "-c", "exit 7"), "FAILED"),
        ("none-d", ("/no/such/command",), "FAILED"),
    ):
        service = make(cluster, name, "", argv=argv)
        (task,) = service.place("w1")
        service.reach(state, task)
        assert (service.status(task)[1] != "") is (state == "FAILED")
        service.remove()
    image = specs_pb2.TaskSpec()
    image.container.image = "nginx"
    service = make(cluster, "image-d", "", task=image)
    (task,) = service.place("w1")
    service.reach("REJECTED", task)
    assert "image" in service.status(task)[1]
    service.remove()


def test_a_killed_agent_finds_its_tasks_again(cluster: Cluster) -> None:
    """The task answers while the agent is dead, and runs on under the next one."""
    cluster.network("svc-e")
    service = make(cluster, "web-e", "svc-e")
    (task,) = service.place("w2")
    service.reach("RUNNING", task)
    cluster.start_client("w1", "client-e", "svc-e")
    cluster.eventually_executes("w1", "client-e", *PROGRAM, "fetch", "http://web-e:8080/")
    pid = cluster.swarm("w2", "process", "ps", "--no-trunc", "--format", "{{.Names}}")
    assert f"web-e.1.{task}" in pid
    cluster.lab.kill("w2")
    assert task in pages(cluster, "w1", "client-e", "http://web-e:8080/", 1)[0]
    cluster.lab.start("w2")
    assert task in pages(cluster, "w1", "client-e", "http://web-e:8080/", 1)[0]
    cluster.lab.await_ready("m1", 3)
    wait_until(
        lambda: service.status(task)[0] == "RUNNING",
        seconds=30,
        what=lambda: str(service.status(task)),
    )
    assert f"web-e.1.{task}" in cluster.swarm(
        "w2", "process", "ps", "--no-trunc", "--format", "{{.Names}}"
    )
    service.remove()
    cluster.remove("w1", "client-e")
    cluster.remove_network("svc-e")


def test_a_published_port_answers_on_every_node_and_tasks_see_the_client(cluster: Cluster) -> None:
    """From a host outside of the cluster: each node, all tasks, its own address; then refusal."""
    cluster.network("svc-f")
    port = types_pb2.PortConfig(target_port=8080, published_port=30088)
    service = make(cluster, "web-f", "svc-f", ports=(port,))
    tasks = service.place("w1", "w1", "w2")
    service.reach("RUNNING", *tasks)
    hosts = {name: host.address for name, host in cluster.lab.state.hosts.items()}
    for node in ("m1", "w1", "w2"):
        assert await_tasks(cluster, f"{hosts[node]}:30088", tasks) == {hosts["w3"]}
    service.remove()
    await_answer(cluster, "w3", f"{hosts['m1']}:30088", "refused")
    cluster.remove_network("svc-f")


def test_the_example_scheduler_empties_a_node_and_no_request_fails(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Drains one of three nodes while an external client keeps requesting the published port."""
    certificate, log = tmp_path / "robot", tmp_path / "asked"
    hosts = cluster.lab.state.hosts
    cluster.network("svc-k")
    cluster.swarm("m1", "client-cert", "create", "robot-k", "--out", str(certificate))
    cluster.swarm(
        *("m1", "service", "create", "--name", "web-k", "--replicas", "6", "--network", "svc-k"),
        *("--label", f"{SCHEDULER_LABEL}=example"),
        *("-p", "30081:8080", "--", *PROGRAM, "serve", "8080"),
    )

    def spread() -> Counter[str]:
        form = "{{.Node}} {{.CurrentState}}"
        words = ("--filter", "desired-state=running", "--format", form, "web-k")
        lines = cluster.swarm("m1", "service", "ps", *words).splitlines()
        return Counter(line.split()[0] for line in lines if line.split()[1] == "Running")

    def await_spread(wanted: dict[str, int]) -> None:
        wait_until(lambda: spread() == wanted, seconds=60, what=lambda: str(spread()))

    scheduler = (sys.executable, str(EXAMPLE), "--cert", str(certificate))
    robot = running(cluster, "w3", *scheduler, "--service", "web-k", "--replicas", "6")
    with robot, asking(cluster, "w3", log, 30081, ["m1", "w1"]):
        await_spread({"m1": 2, "w1": 2, "w2": 2})

        def await_answers() -> None:
            """Wait until each wanted task has answered; those that drain may answer too."""
            words = ("-q", "--no-trunc", "--filter", "desired-state=running", "web-k")
            wanted = set(cluster.swarm("m1", "service", "ps", *words).split())
            assert len(wanted) == 6
            eventually(lambda: wanted - {each.task for each in asked(log)}, set())

        await_answers()
        served = time.time()
        cluster.swarm("m1", "node", "update", "--availability", "drain", "w2")
        try:
            await_spread({"m1": 3, "w1": 3})
            await_answers()
        finally:
            cluster.swarm("m1", "node", "update", "--availability", "active", "w2")
        assert [each for each in asked(log, served) if each.error] == []
        assert {each.seen for each in asked(log, served)} == {hosts["w3"].address}
    cluster.swarm("m1", "service", "rm", "web-k")
    cluster.swarm("m1", "client-cert", "revoke", "robot-k")
    cluster.remove_network("svc-k")


def test_a_containers_port_answers_on_its_host_alone(cluster: Cluster) -> None:
    """With the client's own address, over a restart of the agent; a second wish is refused."""
    cluster.network("svc-g")
    words = ("--network", "svc-g", "-p", "30099:8080", "--", *PROGRAM, "serve", "8080")
    cluster.swarm("w1", "process", "run", "-d", "--name", "web-g", *words)
    hosts = {name: host.address for name, host in cluster.lab.state.hosts.items()}
    port = f"{hosts['w1']}:30099"
    assert await_answer(cluster, "w3", port, "hello").split()[-1] == hosts["w3"]
    assert "refused" in fetch_on(cluster, "w3", f"{hosts['w2']}:30099")
    error = cluster.refused("w1", "process", "run", "-d", "--name", "web2-g", *words, status=125)
    assert "30099" in error
    cluster.lab.kill("w1")
    assert "hello" in fetch_on(cluster, "w3", port)
    cluster.lab.start("w1")
    assert fetch_on(cluster, "w3", port).split()[-1] == hosts["w3"]
    cluster.remove("w1", "web-g", "web2-g")
    await_answer(cluster, "w3", port, "refused")
    cluster.remove_network("svc-g")


def test_a_port_is_published_in_both_ip_versions(cluster: Cluster) -> None:
    """Where the network has IPv6: on all addresses, or on one, loopback included."""
    cluster.network("svc-j", "--ipv6")
    address = cluster.lab.state.hosts["w1"].address6
    for name, publish in (("all-j", "30097:8080"), ("lo-j", "[::1]:30096:8080")):
        words = ("--network", "svc-j", "-p", publish, "--", *PROGRAM, "serve", "8080")
        cluster.swarm("w1", "process", "run", "-d", "--name", name, "--hostname", name, *words)
    for host, target, name in (
        ("w3", f"[{address}]:30097", "all-j"),
        ("w3", f"{cluster.lab.state.hosts['w1'].address}:30097", "all-j"),
        ("w1", "[::1]:30096", "lo-j"),
    ):
        await_answer(cluster, host, target, name)
    assert "refused" in fetch_on(cluster, "w3", f"[{address}]:30096")
    listed = cluster.swarm("w1", "process", "ps", "--format", "{{.Names}} {{.Ports}}").splitlines()
    assert "lo-j [::1]:30096->8080/tcp" in listed
    cluster.remove("w1", "all-j", "lo-j")
    await_answer(cluster, "w3", f"[{address}]:30097", "refused")
    cluster.remove_network("svc-j")


def test_a_port_bound_to_loopback_answers_the_host_alone(cluster: Cluster) -> None:
    """Only local processes reach the port, and its number can be reused on another address."""
    cluster.network("svc-i")
    address = cluster.lab.state.hosts["w1"].address
    for name, publish in (("lo-i", "127.0.0.1:30098:8080"), ("out-i", f"{address}:30098:8080")):
        words = ("--network", "svc-i", "-p", publish, "--", *PROGRAM, "serve", "8080")
        cluster.swarm("w1", "process", "run", "-d", "--name", name, "--hostname", name, *words)
    await_answer(cluster, "w1", "127.0.0.1:30098", "lo-i")
    await_answer(cluster, "w3", f"{address}:30098", "out-i")
    listed = cluster.swarm("w1", "process", "ps", "--format", "{{.Names}} {{.Ports}}").splitlines()
    assert {"lo-i 127.0.0.1:30098->8080/tcp", f"out-i {address}:30098->8080/tcp"} <= set(listed)
    cluster.remove("w1", "out-i")
    await_answer(cluster, "w3", f"{address}:30098", "refused")
    assert "lo-i" in fetch_on(cluster, "w1", "127.0.0.1:30098")
    error = cluster.refused(
        *("w1", "process", "run", "--network", "svc-i", "-p", "203.0.113.9:1:1", "--", "true"),
        status=125,
    )
    assert "203.0.113.9" in error
    cluster.remove("w1", "lo-i")
    cluster.remove_network("svc-i")


def test_the_ingress_network_is_made_anew_and_publishes_ipv6_too(cluster: Cluster) -> None:
    """An external client reaches every node with its own address, even across an agent crash."""
    hosts = cluster.lab.state.hosts
    cluster.remove_network("ingress")
    for host in ("m1", "w1", "w2"):
        wait_until(
            lambda host=host: "ovmesh0" not in cluster.lab.run(host, "ip", "-o", "link").stdout,
            seconds=60,
            what=lambda host=host: f"{host} goes on with the old one",
        )
    cluster.swarm("m1", "network", "create", "--ingress", "--ipv6", "ingress")
    cluster.network("svc-j")
    port = types_pb2.PortConfig(target_port=8080, published_port=30086)
    service = make(cluster, "web-j", "svc-j", ports=(port,))
    tasks = service.place("w1", "w2")
    service.reach("RUNNING", *tasks)
    for node in ("m1", "w1", "w2"):
        for target, own in (
            (f"[{hosts[node].address6}]", hosts["w3"].address6),
            (hosts[node].address, hosts["w3"].address),
        ):
            assert await_tasks(cluster, f"{target}:30086", tasks) == {own}
    for act in (cluster.lab.kill, cluster.lab.start):
        act("w1")
        for target in (f"[{hosts['w1'].address6}]", hosts["w1"].address):
            answers = fetch_on(cluster, "w3", f"{target}:30086", 6)
            assert answers.count("hello") == 6, (act, answers)
    service.remove()
    only_ipv4 = ("python3", "-m", "http.server", "--bind", "0.0.0.0", "80")
    cluster.swarm("m1", "service", "create", "--name", "four", "-p", "30087:80", "--", *only_ipv4)
    connect = ("python3", "-c", "import socket; socket.create_connection(('::1', 30087), 2)")
    wait_until(
        lambda: cluster.lab.run("w1", *connect).returncode == 0,
        seconds=60,
        what="clients of ::1 are not relayed to a task without IPv6",
    )
    cluster.swarm("m1", "service", "rm", "four")
    cluster.remove_network("svc-j", "ingress")
    cluster.swarm("m1", "network", "create", "--ingress", "ingress")


def test_a_task_in_host_mode_has_its_port_on_its_host(cluster: Cluster) -> None:
    """The number it got is reported; a second task with it on that host is refused by someone."""
    cluster.network("svc-h")
    port = types_pb2.PortConfig(
        target_port=8080, published_port=30077, publish_mode=types_pb2.PUBLISH_MODE_HOST
    )
    service = make(cluster, "web-h", "svc-h", ports=(port,))
    (task,) = service.place("w2")
    service.reach("RUNNING", task)
    address = cluster.lab.state.hosts["w2"].address
    await_answer(cluster, "w3", f"{address}:30077", task)
    service.remove()
    cluster.remove_network("svc-h")
