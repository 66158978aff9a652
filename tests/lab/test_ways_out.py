"""Compares a container's two ways out, ``docker_gwbridge`` and ``gw0``, with real connections."""

from __future__ import annotations

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest
from support.docker.engines import Engines
from support.docker.mixed import engine_lab
from support.lab import releases
from support.lab.cluster import SECONDS, Cluster, await_listener
from support.waiting import eventually

from swarm.errors import HostError
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import IMAGE, destroy_engines, installed_version, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

HOST, OUTSIDE, OUTSIDE6 = "192.0.2.1", "192.0.2.2", "2001:db8:b::2"
ENGINE_FLAGS = ("--live-restore", "--default-address-pool=base=172.20.0.0/16,size=29")
OPTION = "-o com.docker.network.bridge"
WAYS = ("by-bridge", "by-gw0")
PORT = 8080


class Path(NamedTuple):
    what: str
    client: str
    address: str
    port: int = PORT


def both(what, address, port=PORT):
    return {Path(what, way, address, port) for way in WAYS}


class Site:
    """A host whose uplink is a bridge, with a task for each way out, and a neighbour."""

    def __init__(self, hosts: Engines, stack: contextlib.ExitStack) -> None:
        self.hosts = hosts
        self.lab = hosts.cluster.lab
        self.engine = hosts.engines["m1"]
        self.stack = stack
        self.netns = {"host": self.lab.state.netns("m1"), "outside": self.lab.state.netns("w1")}
        self.open: set[Path] = set()
        self.closed: set[Path] = set()

    def docker(self, command):
        return self.hosts.docker("m1", *command.split())

    def socket_in(self, name, address):
        with in_netns(self.netns[name]):
            return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)

    def listen(self, name, port):
        server = self.stack.enter_context(self.socket_in(name, "::"))
        server.bind(("::", port))
        server.listen(1000)
        return server

    def outbound_address(self, name):
        with (
            in_netns(self.netns[name]),
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock,
        ):
            sock.connect((OUTSIDE, PORT))
            return sock.getsockname()[0]

    def adopt(self, name):
        process = self.engine.process_directory(self.docker(f"ps -q --filter name={name}"))
        await_listener(process, PORT)
        self.netns[name] = process / "ns/net"

    def add_bridge(self, name, number, options="", ports=""):
        """Create a local network with a server, and return the server's address."""
        self.docker(f"network create --subnet 172.25.{number}.0/24 {options} {name}")
        self.hosts.run("m1", name, *ports.split(), network=name)
        self.adopt(name)
        self.open.add(Path("control", name, f"172.25.{number}.2"))
        return f"172.25.{number}.2"

    def add_task(self, name, number, *network_flags):
        self.hosts.cluster.network(name, *network_flags)
        self.hosts.cluster.swarm(
            "m1", "service", "create", "--detach=false", "--no-resolve-image", "--name", name,
            "--network", name, "-p", f"{8100 + number}:{PORT}",
            "-p", f"mode=host,published={8200 + number},target={PORT}",
            "--image", IMAGE, "--", "httpd", "-f", "-p", str(PORT),
        )  # fmt: skip
        self.adopt(name)

    def connected(self, paths):
        """Try all paths at once, and return those that connect."""

        def connects(path):
            with self.socket_in(path.client, path.address) as sock:
                sock.settimeout(1)
                return sock.connect_ex((path.address, path.port)) == 0

        paths = list(paths)
        with ThreadPoolExecutor(len(paths)) as pool:
            results = pool.map(connects, paths)
            return {path for path, is_open in zip(paths, results, strict=True) if is_open}

    def check(self):
        eventually(lambda: sorted(self.connected(self.open | self.closed) ^ self.open), [])


def shell(lab, host, script):
    result = lab.run(host, "sh", "-ec", script)
    assert result.returncode == 0, result.stderr
    return result.stdout


@contextlib.contextmanager
def new_site(purpose):
    with engine_lab(purpose) as lab, contextlib.ExitStack() as stack:
        lab.build(["m1"])
        lab.add_bare("w1")
        uplink = (
            "ip link add br-lan up type bridge; ip addr flush eth0; ip link set eth0 master br-lan;"
            f"ip addr add {HOST}/24 dev br-lan; ip addr add 2001:db8:b::1/64 dev br-lan nodad"
        )
        shell(lab, "m1", uplink)
        routes = f"ip addr add {OUTSIDE6}/64 dev eth0 nodad; ip route add 172.16.0.0/12 via {HOST}"
        shell(lab, "w1", routes)
        engines = start_engines(lab, ["m1"], *ENGINE_FLAGS)
        stack.callback(destroy_engines, engines.values())
        lab.form(["m1"])
        site = Site(Engines(Cluster(lab), engines), stack)
        populate(site)
        yield site


def populate(site):
    """Start the servers, and fill in the table of open and closed paths."""
    early = site.add_bridge("early", 1, "--ipv6 --subnet fd00:25:1::/64")
    site.add_task("by-bridge", 0)
    site.add_task("by-gw0", 1, "--ipv6")
    assert site.outbound_address("by-bridge").startswith("172.20.")
    assert site.outbound_address("by-gw0").startswith("172.30.")
    options = f"--ipv6 --subnet fd00:25:2::/64 {OPTION}.name=lan0"
    named = site.add_bridge("named", 2, options, f"-p 8300:{PORT} -p 127.0.0.1:8301:81")
    internal = site.add_bridge("internal", 3, "--internal")
    site.docker("network connect bridge early")
    default = site.docker("inspect -f {{.NetworkSettings.Networks.bridge.IPAddress}} early")
    for name, port in (("host", PORT), ("outside", PORT), ("named", 81), ("named", 82)):
        site.listen(name, port)

    site.open |= both("the host", HOST) | both("a bridge's gateway", "172.25.1.1")
    site.open |= both("the outside", OUTSIDE) | {Path("the outside", "by-gw0", OUTSIDE6)}
    site.open |= both("a published port", HOST, 8300)
    site.closed |= both("a port on loopback", HOST, 8301) | both("an internal network", internal)
    for what, address, port in (
        ("the default bridge", default, PORT),
        ("an earlier bridge", early, PORT),
        ("an earlier bridge", "fd00:25:1::2", PORT),
        ("a later bridge with a name", named, 82),
        ("a later bridge with a name", "fd00:25:2::2", 82),
        ("the target of a published port", named, PORT),
        ("the target of a port on loopback", named, 81),
    ):
        site.closed |= both(what, address, port)
        site.open.add(Path(what, "host", address, port))
    for number, way in enumerate(WAYS):
        site.listen(way, 82)
        address = site.outbound_address(way)
        site.open.add(Path(way, "host", address, 82))
        for client in ("named", "outside", WAYS[1 - number]):
            site.closed.add(Path(way, client, address, 82))
            site.open.add(Path(f"{way}, in the mesh", client, HOST, 8100 + number))
            site.open.add(Path(f"{way}, in host mode", client, HOST, 8200 + number))
    if int(installed_version().partition(".")[0]) >= 28:
        routed = site.add_bridge("routed", 4, f"{OPTION}.gateway_mode_ipv4=routed", f"-p {PORT}")
        site.listen("routed", 82)
        site.open |= both("a routed network's published port", routed)
        site.closed |= both("a routed network's other port", routed, 82)
        mode = f"{OPTION}.gateway_mode_ipv4=nat-unprotected"
        unprotected = site.add_bridge("unprotected", 5, mode)
        site.open.add(Path("an unprotected network", "outside", unprotected))
        site.closed |= both("an unprotected network", unprotected)


@pytest.fixture(scope="module")
def site():
    with new_site("ways") as made:
        yield made


@pytest.mark.distribution
def test_both_ways_lead_to_the_same_places(site):
    site.check()


@pytest.mark.distribution
def test_an_exception_in_docker_user_applies_to_both(site):
    """Docker 28 also filters by address in the raw table, except on some kinds of networks."""
    address = "172.25.5.2" if "unprotected" in site.netns else "172.25.1.2"
    rule = f"DOCKER-USER -m conntrack --ctorigdst {address} -j ACCEPT"
    shell(site.lab, "m1", f"iptables -I {rule}")
    try:
        paths = both("an exception", address)
        eventually(lambda: site.connected(paths), paths)
    finally:
        shell(site.lab, "m1", f"iptables -D {rule}")


def test_containers_go_past_a_bridge_without_free_addresses(site):
    """The bridge has five addresses. A task has one, and the last is kept for published ports."""

    def run(name, *flags):
        site.hosts.run("m1", name, "--label=filler", *flags, network="by-bridge")
        site.adopt(name)
        path = Path("the outside", name, OUTSIDE)
        eventually(lambda: site.connected([path]), {path})
        return site.outbound_address(name)[:6]

    try:
        with ThreadPoolExecutor() as pool:
            subnets = sorted(pool.map(run, (f"filler{number}" for number in range(5))))
        assert subnets == ["172.20"] * 3 + ["172.30"] * 2
        assert run("last", "-p", "8400:80") == "172.20"
        # Older engines report it themselves.
        reason = "all of its 5 addresses" if "routed" in site.netns else "no available IPv4"
        with pytest.raises(HostError, match=reason):
            run("refused", "-p", "8401:80")
    finally:
        site.docker(f"rm -f {site.docker('ps -aq --filter label=filler')}")


@pytest.mark.release
@pytest.mark.distribution
def test_bridges_stay_closed_while_the_daemon_and_the_engine_restart(site):
    site.engine.stop()
    site.engine.start(*ENGINE_FLAGS)
    site.check()
    releases.stop(site.lab, "m1")
    try:
        late = site.add_bridge("late", 6, f"--ipv6 --subnet fd00:25:6::/64 {OPTION}.name=lan1")
        site.closed |= both("a new bridge", late) | both("a new bridge", "fd00:25:6::2")
        site.check()
        # This is what a starting dockerd does to our rule.
        jump = "-i gw+ -m conntrack ! --ctstate DNAT -j DOCKER-ISOLATION-STAGE-2"
        shell(site.lab, "m1", f"iptables -D DOCKER-ISOLATION-STAGE-1 {jump}")
        assert not site.connected(both("a new bridge", late))
    finally:
        site.lab.start("m1")
    site.check()


@pytest.mark.release
@pytest.mark.distribution
def test_an_upgrade_keeps_the_bridges_closed_and_allowed_connections_open(tmp_path):
    previous = releases.Release.extract(releases.LAST, tmp_path / "previous")
    with contextlib.ExitStack() as stack:
        with previous.daemons():
            site = stack.enter_context(new_site("waysup"))
        site.add_bridge("held", 7, ports="-p 8500:90")
        held = []
        for name, target, address, port in (
            ("outside", 90, OUTSIDE, 90),
            ("outside", 91, OUTSIDE6, 91),
            ("host", 90, HOST, 90),
            ("held", 90, HOST, 8500),
        ):
            server = site.listen(name, target)
            client = stack.enter_context(site.socket_in("by-gw0", address))
            client.connect((address, port))
            held.append((client, stack.enter_context(server.accept()[0])))

        def check():
            site.check()
            for ends in held:
                for sender, receiver in (ends, ends[::-1]):
                    sender.send(b"?")
                    receiver.settimeout(SECONDS)
                    assert receiver.recv(1) == b"?"

        releases.upgrade(site.lab, "m1")
        check()
        releases.downgrade(site.lab, "m1", previous)
        check()
        releases.upgrade(site.lab, "m1")
        site.hosts.cluster.swarm("m1", "leave", "--force")
        rules = shell(site.lab, "m1", "iptables-save; ip6tables-save; nft list tables")
        assert "gw+" not in rules
        assert "overswarm-bridges" not in rules
