"""Stock Docker engines beside our daemons."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import docker
import pytest
from support.docker.engines import Engines, both_orders
from support.docker.mixed import Mixed
from support.lab.cluster import PROGRAM, SECONDS
from support.lab.dns_mirror import ask, mirror
from support.waiting import eventually

from agent.engines.gateways import SHARED_PORTS
from agent.linux.bridge_ports import MAX_PORTS
from agent.member.state import RunDirectory, SavedSession
from swarm.errors import HostError
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.interop]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Engines]:
    with both_orders("eng") as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize(("host", "other"), [("m1", "w1"), ("w1", "m1")])
def test_firewalls_of_engine_and_daemon_coexist(hosts: Engines, host: str, other: str) -> None:
    """Containers of both reach the outside and can be reached, whichever was started first."""
    outside = hosts.address(other)
    hosts.run(host, "theirs", "-p", "8081:8080")
    hosts.cluster.network("out")
    hosts.cluster.swarm(
        host, "process", "run", "-d", "--name", "ours", "--network", "out", "-p", "8082:8080", "--",
        *PROGRAM, "serve", "8080",
    )  # fmt: skip
    try:
        hosts.docker(host, "run", "--rm", IMAGE, "ping", "-c1", "-W2", outside)
        hosts.cluster.swarm(host, "process", "exec", "ours", "ping", "-c1", "-W2", outside)
        for port in ("8081", "8082"):
            page = hosts.eventually_fetches(other, f"http://{hosts.address(host)}:{port}/")
            assert page.startswith("hello from")
        # The engine's containers reach each other, too.
        address = hosts.docker(
            host, "inspect", "--format", "{{.NetworkSettings.Networks.bridge.IPAddress}}", "theirs"
        )
        hosts.docker(host, "run", "--rm", IMAGE, "wget", "-qO-", f"http://{address}:8080/")
    finally:
        hosts.docker(host, "rm", "-f", "theirs")
        hosts.cluster.remove(host, "ours")
        hosts.cluster.remove_network("out")


@pytest.fixture
def blue(hosts: Engines) -> Iterator[str]:
    """An attachable network that both engines know."""
    name = "blue"
    network_id = hosts.cluster.network(name)
    for host in hosts.engines:
        hosts.await_network(host, name)
    yield network_id
    hosts.clear()
    hosts.cluster.remove_network(name)
    for host in hosts.engines:
        hosts.await_network(host, name, exists=False)


def test_containers_of_two_engines_and_ours_share_a_network(hosts: Engines, blue: str) -> None:
    hosts.run("w1", "web", "--network-alias", "www", "-p", "8083:8080", network="blue")
    hosts.cluster.serve("m1", "ours", "blue")
    hosts.run("m1", "client", network="blue")
    try:
        for name in ("www", "web.blue", "ours"):
            assert hosts.page("m1", "client", name).startswith("hello from")
        assert hosts.page("w1", "web", "ours").startswith("hello from")
        fetch = (*PROGRAM, "fetch", "http://web:8080/")
        assert hosts.cluster.swarm("m1", "process", "exec", "ours", *fetch).startswith("hello from")
        assert hosts.eventually_fetches("m1", f"http://{hosts.address('w1')}:8083/")
    finally:
        hosts.cluster.remove("m1", "ours")


@contextlib.contextmanager
def bridge_filled(hosts: Engines, host: str, ports: int) -> Iterator[None]:
    """Add idle links to Docker's gateway bridge, until it has that many ports."""

    def shell(script: str) -> str:
        result = hosts.cluster.lab.run(host, "sh", "-ec", script, timeout=300)
        assert result.returncode == 0, result.stderr
        return result.stdout

    used = int(shell("ip -o link show master docker_gwbridge | wc -l"))
    link = f"link add veth-idle%g group {ports} master docker_gwbridge type veth"
    try:
        shell(f"seq -f '{link}' {used + 1} {ports} | ip -batch -")
        yield
    finally:
        shell(f"ip link delete group {ports}")


@pytest.mark.release
def test_containers_go_past_a_full_gateway_bridge(hosts: Engines, blue: str) -> None:
    lab, ping = hosts.cluster.lab, f"ping -c1 -W30 {hosts.address('m1')}"

    def docker(command: str) -> str:
        return hosts.docker("w1", *command.split())

    def way_out(container: str) -> str:
        docker(f"exec {container} {ping}")
        route = docker(f"exec {container} ip route get {hosts.address('m1')}").split()
        return route[route.index("dev") + 1]

    hosts.run("w1", "first", network="blue")
    with contextlib.ExitStack() as stack:
        engine = hosts.engines["w1"]
        resolv_conf = engine.folder / "resolv.conf"
        stack.callback(resolv_conf.write_text, resolv_conf.read_text())
        resolv_conf.write_text(f"nameserver {engine.address}\n")
        stack.enter_context(mirror(lab.state.netns("w1"), engine.address))
        hosts.cluster.network("green")
        stack.callback(hosts.cluster.remove_network, "green")
        stack.callback(hosts.clear)
        stack.enter_context(bridge_filled(hosts, "w1", SHARED_PORTS - 1))
        hosts.run("w1", "last", network="blue")
        hosts.run("w1", "beyond", network="blue")
        hosts.run("w1", "published", "-p", "8089:8080", network="blue")
        assert way_out("last") == way_out("published") == "eth1"
        assert way_out("beyond") == "gw0"
        netns = engine.process_directory("beyond") / "ns/net"
        assert ask(netns) == {engine.address}
        assert hosts.eventually_fetches("m1", f"http://{hosts.address('w1')}:8089/")

        stack.enter_context(bridge_filled(hosts, "w1", MAX_PORTS))
        docker(f"run --rm --network blue {IMAGE} {ping}")  # Its first packet has a route.
        with pytest.raises(HostError, match="limit of 1023 ports"):
            docker(f"run --rm --network blue -p 8090:80 {IMAGE} {ping}")
        hosts.cluster.swarm(
            "m1", "service", "create", "--no-resolve-image", "--name", "task", "--network", "blue",
            "--constraint", "node.role==worker", "--stop-signal", "KILL", "-p", "8091:8080",
            "--image", IMAGE, "--", "httpd", "-f", "-p", "8080", "-h", "/www",
        )  # fmt: skip
        stack.callback(eventually, lambda: docker("ps -aq --filter name=task"), "")
        stack.callback(hosts.cluster.swarm, "m1", "service", "rm", "task")
        hosts.page("w1", "beyond", "task")
        task = docker("ps -q --filter name=task")
        assert way_out(task) == "gw0"
        assert hosts.eventually_fetches("m1", f"http://{hosts.address('w1')}:8091/")
        assert "bypass docker_gwbridge" in hosts.cluster.attempt("m1", "doctor").stdout

        docker("network connect bridge beyond")
        assert way_out("beyond") == "eth1"
        docker("network disconnect bridge beyond")
        lab.kill("w1")
        assert way_out("beyond") == "gw0"
        assert ask(netns) == {engine.address}
        lab.start("w1")
        docker("network connect green beyond")
        docker("network disconnect blue beyond")
        assert way_out("beyond") == way_out(task) == "gw0"


@pytest.mark.long
def test_options_of_docker_run_and_network_connect(hosts: Engines, blue: str) -> None:
    hosts.cluster.network("six", "--ipv6", "--subnet", "10.9.0.0/24", "--subnet", "fd00:9::/64")
    hosts.cluster.network("inside", "--internal")
    try:
        for name in ("six", "inside"):
            hosts.await_network("w1", name)
            hosts.await_network("m1", name)
        hosts.run("w1", "web", "--ip", "10.9.0.77", "--ip6", "fd00:9::77", network="six")
        hosts.run("m1", "client", network="six")
        assert hosts.page("m1", "client", "web").startswith("hello from")
        for address in ("10.9.0.77", "[fd00:9::77]"):
            assert hosts.page("m1", "client", address).startswith("hello from")
        taken = hosts.engines["m1"].attempt(
            "run", "--network", "six", "--ip", "10.9.0.77", IMAGE, "ls"
        )
        assert "address 10.9.0.77 on network six is in use" in taken.stderr
        # An internal network has no second interface, which would lead outside.
        links = hosts.docker("w1", "run", "--rm", "--network", "inside", IMAGE, "ip", "-o", "link")
        assert [line.split()[1].partition("@")[0] for line in links.splitlines()] == ["lo:", "eth0"]
        # Compose's interface_name holds from the command's first moment.
        named = "name=six,driver-opt=com.docker.network.endpoint.ifname=backend"
        script = (
            "ip -o addr show backend && wget -qO- http://10.9.0.77:8080/ http://[fd00:9::77]:8080/"
        )
        shown = hosts.docker("w1", "run", "--rm", "--network", named, IMAGE, "sh", "-c", script)
        assert ("fd00:9::" in shown, shown.count("hello from")) == (True, 2)
        # Names of the engine's own networks resolve beside ours.
        hosts.docker("w1", "network", "create", "own")
        hosts.run("w1", "local", network="own")
        hosts.docker("w1", "network", "connect", "own", "web")
        hosts.docker("w1", "network", "connect", "--alias", "other", "blue", "web")
        hosts.run("m1", "blue1", network="blue")
        assert hosts.page("w1", "web", "local").startswith("hello from")
        assert hosts.page("w1", "web", "blue1").startswith("hello from")
        assert hosts.page("m1", "blue1", "other").startswith("hello from")
        hosts.docker("w1", "rename", "web", "shop")
        assert hosts.page("m1", "blue1", "shop").startswith("hello from")
        hosts.docker("w1", "network", "disconnect", "blue", "shop")
        assert hosts.page("w1", "shop", "client").startswith("hello from")
        hosts.await_attachments("blue", 1)
    finally:
        hosts.clear()
        hosts.docker("w1", "network", "rm", "own")
        hosts.cluster.remove_network("six", "inside")


@pytest.mark.long
def test_links_and_macvlan_names_outlast_the_daemons(hosts: Engines, blue: str) -> None:
    lab = hosts.cluster.lab
    for host, first in (("m1", 32), ("w1", 64)):
        addresses = ("--subnet", "198.18.9.0/24", "--ip-range", f"198.18.9.{first}/28")
        settings = ("--config-only", "-o", "parent=eth0", "lan-settings")
        hosts.docker(host, "network", "create", *addresses, *settings)
    create = "network create -d macvlan --scope swarm --attachable --config-from lan-settings lan"
    swarm_docker(hosts, "m1", *create.split())

    def check() -> None:
        for client, name in (("linked", "db"), ("here", "there"), ("here", "yonder")):
            assert hosts.page("m1", client, name).startswith("hello from")

    try:
        for host in hosts.engines:
            hosts.await_network(host, "lan")
        hosts.run("w1", "far", network="blue")
        hosts.run("w1", "there", network="lan")
        hosts.run("m1", "linked", "--link", "far:db", network="blue")
        hosts.run("m1", "here", "--link", "there:yonder", network="lan")
        check()
        lab.kill("m1")
        check()  # the keeper answers
        lab.start("m1")
        check()
        hosts.docker("w1", "rename", "there", "renamed")
        assert hosts.page("m1", "here", "renamed").startswith("hello from")
    finally:
        hosts.clear()
        hosts.cluster.remove_network("lan")


@pytest.mark.long
def test_fixed_addresses_from_the_first_and_in_an_added_subnet(hosts: Engines) -> None:
    """The node is drained, which concerns only services."""

    def docker(command: str) -> str:
        return swarm_docker(hosts, "w1", *command.split())

    def address(name: str) -> str:
        return docker(f"inspect -f {{{{.NetworkSettings.Networks.grown.IPAddress}}}} {name}")

    hosts.cluster.network("grown", "--subnet", "10.61.0.0/24")
    hosts.cluster.swarm("m1", "node", "update", "--availability", "drain", "w1")
    try:
        for host in hosts.engines:
            hosts.await_network(host, "grown")
        for number in (2, 3):
            hosts.run("w1", f"c{number}", "--ip", f"10.61.0.{number}", network="grown")
        hosts.cluster.swarm("m1", "network", "update", "--subnet", "10.61.1.0/24", "grown")
        hosts.await_network("w1", "grown.subnets-2")
        docker(f"run -d --name new --network grown --ip 10.61.1.50 {IMAGE} sleep 600")
        docker("network disconnect grown c3")
        docker("network connect --ip 10.61.1.51 grown c3")
        assert (address("new"), address("c3")) == ("10.61.1.50", "10.61.1.51")
        listed = docker("ps --filter network=grown --format {{.Names}}:{{.Networks}}")
        assert sorted(listed.split()) == ["c2:grown", "c3:grown", "new:grown"]
        assert hosts.page("w1", "new", "c2").startswith("hello from")
        # The other engine had no container there, so its own socket knows the subnet, too.
        hosts.run("m1", "other", "--ip", "10.61.1.52", network="grown")
        assert hosts.page("m1", "other", "c3").startswith("hello from")
        docker("network disconnect grown c3")
        hosts.await_attachments("grown", 3)
    finally:
        hosts.cluster.swarm("m1", "node", "update", "--availability", "active", "w1")
        hosts.clear()
        hosts.cluster.remove_network("grown")
    hosts.await_network("w1", "grown.subnets-2", exists=False)


def on_swarm_socket(hosts: Engines, host: str, *words: str) -> subprocess.CompletedProcess[str]:
    lab = hosts.cluster.lab
    socket = lab.state.run_dir(host) / "docker.sock"
    return lab.run(host, "docker", "-H", f"unix://{socket}", *words, timeout=120)


def swarm_docker(hosts: Engines, host: str, *words: str) -> str:
    """Run the docker command on the daemon's socket, and not on the engine's."""
    result = on_swarm_socket(hosts, host, *words)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def endpoints(hosts: Engines, host: str, container: str):
    shown = swarm_docker(hosts, host, "inspect", "-f", "{{json .NetworkSettings}}", container)
    return json.loads(shown)["Networks"]


def resolves(hosts: Engines, host: str, container: str, name: str, address: str) -> bool:
    result = hosts.engines[host].attempt("exec", container, "nslookup", "-type=a", f"{name}.")
    return address in result.stdout.split()


@pytest.fixture
def green(hosts: Engines, blue: str) -> Iterator[str]:
    """A second network, with both IP versions."""
    yield hosts.cluster.network("green", "--ipv6", "--subnet=10.62.0.0/24", "--subnet=fd62::/64")
    hosts.clear()
    hosts.cluster.remove_network("green")


@pytest.mark.long
def test_a_refused_connect_changes_nothing(hosts: Engines, green: str) -> None:
    swarm_docker(hosts, "m1", "network", "create", "-d", "overlay", "closed")
    hosts.await_network("w1", "green")
    hosts.run("w1", "holder", "--ip", "10.62.0.7", network="green")
    hosts.run("w1", "app", network="blue")
    hosts.run("w1", "limited", "--label", "overswarm.outbound=none")
    taken = "network connect --ip 10.62.0.7 green app"
    for command, words in {
        taken: "is in use",
        "network connect closed app": "not manually attachable",
        "network connect blue app": "app is already attached to network blue",
    }.items():
        assert words in on_swarm_socket(hosts, "w1", *command.split()).stderr
        assert list(endpoints(hosts, "w1", "app")) == ["blue"]
    hosts.cluster.remove_network("closed")
    # The daemon undoes what only the driver refuses, and whatever fails on the engine's socket.
    refused = on_swarm_socket(hosts, "w1", "network", "connect", "blue", "limited")
    assert "cannot limit" in refused.stderr
    eventually(lambda: list(endpoints(hosts, "w1", "limited")), ["bridge"])
    engine = hosts.engines["w1"]
    assert "is in use" in engine.attempt(*taken.split()).stderr
    eventually(lambda: list(endpoints(hosts, "w1", "app")), ["blue"])
    assert "10.62.0" not in hosts.docker("w1", "exec", "app", "cat", "/etc/hosts")
    hosts.docker("w1", "exec", "app", "ping", "-c1", "-W5", hosts.address("m1"))
    unknown = "--driver-opt=com.docker.network.endpoint.sysctls=net.ipv4.conf.IFNAME.nope=1"
    assert "nope" in engine.attempt("network", "connect", unknown, "green", "app").stderr
    eventually(lambda: list(endpoints(hosts, "w1", "app")), ["blue"])
    hosts.docker("w1", "restart", "-t0", "app", "limited")
    swarm_docker(hosts, "w1", "network", "connect", "--ip", "10.62.0.8", green[:10], "app")
    assert hosts.page("w1", "holder", "10.62.0.8").startswith("hello from")


@pytest.mark.long
def test_new_settings_apply_and_outlast_a_prune(hosts: Engines, green: str) -> None:
    mac = "02:00:00:00:00:07"
    named = "driver-opt=com.docker.network.endpoint.ifname=back"
    script = "cat /sys/class/net/back/address; exec httpd -f -p 8080 -h /www"
    networks = f"--network green --network name=blue,mac-address={mac},{named}".split()
    swarm_docker(hosts, "w1", "create", "--name", "app", *networks, IMAGE, "sh", "-c", script)
    swarm_docker(
        hosts, "w1", *["network", "connect", "--ip", "10.62.0.9", "--alias", "db", "green", "app"]
    )
    refused = on_swarm_socket(
        hosts, "w1", *["network", "connect", "--ip", "10.99.0.9", "green", "app"]
    )
    assert refused.returncode == 1
    hosts.run("m1", "client", network="green")
    hosts.docker("w1", "start", "app")
    assert hosts.page("m1", "client", "db").startswith("hello from")
    before = endpoints(hosts, "w1", "app")
    hosts.docker("w1", "stop", "-t0", "app")
    for _ in range(2):
        assert {"blue", "green"} <= set(hosts.docker("w1", "network", "prune", "-f").split())
    hosts.docker("w1", "start", "app")
    eventually(lambda: resolves(hosts, "m1", "client", "db", "10.62.0.9"), True)
    assert hosts.page("m1", "client", "db").startswith("hello from")
    assert hosts.docker("w1", "logs", "app").split() == [mac, mac]
    after = endpoints(hosts, "w1", "app")
    for key in ("MacAddress", "DriverOpts", "NetworkID", "Aliases"):
        assert after["blue"][key] == before["blue"][key]
    socket = hosts.cluster.lab.state.run_dir("w1") / "docker.sock"
    with contextlib.closing(docker.APIClient(f"unix://{socket}")) as client:
        assert "back" in client.stats("app", stream=False, one_shot=True)["networks"]


@pytest.mark.release
def test_a_restarting_container_outlasts_a_prune(hosts: Engines, blue: str) -> None:
    script = "wget -qO- http://db:8080/ && exec httpd -f -p 8080 -h /www"
    options = ("-d", "--name", "app", "--restart", "always", "--network", "blue")
    hosts.docker("w1", "run", *options, IMAGE, "sh", "-c", script)
    eventually(lambda: "blue" in hosts.docker("w1", "network", "prune", "-f").split(), True)
    hosts.run("m1", "db", network="blue")
    # By now, Docker's delay between restarts may have grown to its maximum of a minute.
    logs = partial(hosts.docker, "w1", "logs", "app")
    eventually(logs, lambda text: "hello from" in text, seconds=60 + SECONDS)
    assert hosts.page("m1", "db", "app").startswith("hello from")


@pytest.mark.long
def test_a_worker_hides_and_keeps_a_network_that_it_does_not_use(hosts: Engines, blue: str):
    inspect = partial(on_swarm_socket, hosts, "w1", "network", "inspect", blue[:9])
    eventually(inspect, lambda result: "not found" in result.stderr)
    assert "only a manager" in on_swarm_socket(hosts, "w1", "network", "rm", "blue").stderr
    for host in hosts.engines:
        swarm_docker(hosts, host, "network", "create", blue[:2])
        swarm_docker(hosts, host, "network", "rm", blue[:2])
        names = hosts.docker(host, "network", "ls", "--format", "{{.Name}}").split()
        assert ("blue" in names, blue[:2] in names) == (True, False)


@pytest.mark.release
def test_traffic_continues_while_agent_and_engine_are_killed(hosts: Engines, blue: str) -> None:
    engine, lab = hosts.engines["w1"], hosts.cluster.lab
    engine.stop()
    engine.start("--live-restore")
    hosts.run("w1", "web", network="blue")
    hosts.run("w1", "short", network="blue")
    hosts.run("m1", "client", network="blue")
    assert hosts.page("m1", "client", "web").startswith("hello from")
    mixed = Mixed(hosts.cluster, hosts.engines)
    # This container ends while nobody looks.
    process = hosts.docker("w1", "inspect", "--format", "{{.State.Pid}}", "short")
    with mixed.lossless_ping("m1", "client", hosts.container_address("w1", "web")):
        lab.kill("w1")
        engine.stop(signal.SIGKILL)
        command, environment = lab.argv("w1", engine.within(["sh", "-c", f"kill -9 {process}"]))
        subprocess.run(command, env=environment, check=True, timeout=30)
        lab.start("w1")
        engine.start("--live-restore")
        hosts.await_attachments("blue", 2)
    assert hosts.page("w1", "web", "client").startswith("hello from")
    assert hosts.page("m1", "client", "web").startswith("hello from")
    # A container that is removed while the agent is away gives its address back.
    lab.kill("w1")
    with ThreadPoolExecutor() as pool:
        removed = pool.submit(hosts.docker, "w1", "rm", "-f", "web")
        lab.start("w1")
        removed.result()
    hosts.await_attachments("blue", 1)


@pytest.mark.long
def test_containers_keep_their_ids_and_links_when_the_engine_restarts(hosts: Engines, blue: str):
    aliases = [f"--network-alias=site{number}" for number in range(300)]
    hosts.run("w1", "db", *aliases, network="blue")
    hosts.docker("m1", "network", "create", "private")
    hosts.run("m1", "postgres", "--restart", "always", network="private")
    hosts.run("m1", "web", "--restart", "always", network="blue")
    assert hosts.page("m1", "web", "site299").startswith("hello from")
    hosts.docker("m1", "network", "connect", "--link", "postgres:db", "private", "web")
    container_id = hosts.docker("m1", "inspect", "-f", "{{.Id}}", "web")

    def check() -> None:
        assert hosts.page("w1", "db", container_id[:12]).startswith("hello from")
        assert hosts.page("m1", "web", "db.blue").startswith("hello from")
        own = hosts.container_address("m1", "postgres")
        eventually(lambda: resolves(hosts, "m1", "web", "db", own), True)
        shown = swarm_docker(hosts, "m1", "network", "inspect", "blue")
        assert list(json.loads(shown)[0]["Containers"]) == [container_id]

    check()
    hosts.engines["m1"].stop()
    hosts.await_attachments("blue", 1)
    hosts.engines["m1"].start()
    check()
    hosts.await_attachments("blue", 2)
    # 0.9.0 stored a placeholder in this situation.
    lab = hosts.cluster.lab
    lab.kill("m1")
    (saved,) = (lab.state.run_dir("m1") / "attachments").iterdir()
    saved.write_text(saved.read_text().replace(container_id, "0" * 64))
    lab.start("m1")
    eventually(lambda: container_id in saved.read_text(), True)
    check()
    hosts.clear()
    hosts.docker("m1", "network", "rm", "private")


@pytest.mark.long
def test_a_node_that_leaves_takes_its_networks_from_the_engine(hosts: Engines, blue: str) -> None:
    hosts.run("w1", "web", network="blue")
    hosts.cluster.swarm("w1", "leave")
    hosts.await_network("w1", "blue", exists=False)
    hosts.cluster.swarm("m1", "node", "rm", "--force", "w1")  # other tests refer to it by name
    lab = hosts.cluster.lab
    lab.join("w1", hosts.address("m1"), lab.tokens("m1")["worker"])
    hosts.await_network("w1", "blue")


@pytest.mark.release
def test_an_engine_starts_without_a_manager_and_its_containers_follow(
    hosts: Engines, blue: str
) -> None:
    lab, engine = hosts.cluster.lab, hosts.engines["w1"]
    hosts.run("w1", "web", "--restart", "always", network="blue")
    hosts.run("w1", "stopped", "--restart", "unless-stopped", network="blue")
    hosts.run("w1", "unrelated", "--restart", "always")
    hosts.docker("w1", "stop", "stopped")
    engine.stop()
    lab.kill("m1")
    lab.kill("w1")
    RunDirectory(lab.state.run_dir("w1")).save_session(SavedSession())  # as after a reboot
    lab.start("w1")
    engine.start()

    def running() -> set[str]:
        return set(hosts.docker("w1", "ps", "--format", "{{.Names}}").split())

    assert running() == {"unrelated"}
    refused = engine.attempt("run", "--rm", "--network", "blue", IMAGE, "ls")
    assert "the swarm's networks are not available" in refused.stderr
    lab.start("m1")
    wait_until(lambda: "web" in running(), seconds=60, what=lambda: str(running()))
    assert running() == {"unrelated", "web"}
    hosts.await_attachments("blue", 1)
