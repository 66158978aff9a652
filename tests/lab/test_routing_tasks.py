"""Tasks with NET_ADMIN in a real engine: a VPN client, and the names of interfaces."""

from __future__ import annotations

import contextlib
import socket
import subprocess

import pytest
from support.docker.engines import Engines
from support.docker.mixed import engine_lab
from support.lab.appliances import Member, require_programs
from support.lab.cluster import Cluster
from support.lab.doctor import Report
from support.lab.nodes import await_active, info
from support.namespaces import service_traffic
from support.waiting import eventually

from swarm.linux.netns import in_netns
from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

OUTSIDE, OUTSIDE6, FAR = "192.0.2.3", "2001:db8::3", "198.18.0.1"
LABEL = "overswarm.interface-names=docker"
MARKER = b"the task's own traffic"
ETH_P_ALL = 3


@pytest.fixture(scope="module")
def hosts():
    with engine_lab("routing") as lab:
        lab.build(["m1", "w1"])
        lab.add_bare("out")
        engines = start_engines(lab, ["m1"], "--swarm-default-advertise-addr=eth0")
        try:
            cluster = Cluster(lab)
            on(lab, "m1").sh("ip link add eth1 up type veth; ip addr add 10.77.0.1/24 dev eth1")
            cluster.swarm("m1", "init")
            assert lab.run("m1", "swarm", "network", "rm", "ingress", stdin="y\n").returncode == 0
            cluster.swarm("m1", "network", "create", "--ingress", "--ipv6", "ingress")
            lab.join("w1", "192.0.2.1", lab.tokens("m1")["worker"])
            cluster.network("four", "--subnet=10.4.0.0/24")
            cluster.network("six", "--subnet=10.6.0.0/24", "--ipv6")
            cluster.network("closed", "--subnet=10.9.0.0/24", "--internal")
            yield Engines(cluster, engines)
        finally:
            destroy_engines(engines.values())


def on(lab, host):
    return Member(str(lab.state.netns(host)), "")


def service(hosts, words):
    return hosts.cluster.swarm("m1", "service", *words.split())


def create(hosts, name, flags):
    common = f"--no-resolve-image --stop-signal KILL --label overswarm.grace=0 --image {IMAGE}"
    service(hosts, f"create --detach=false --name {name} {flags} {common} -- httpd -f -p 8080")
    return task_of(hosts, name)


def task_of(hosts, name):
    container = hosts.docker("m1", "ps", "-q", "--filter", f"name=^{name}")
    return Member(str(hosts.engines["m1"].process_directory(container) / "ns/net"), "")


def roles(listing):
    """Return what each interface in the output of ``ip -o -4 addr`` is for."""
    known = {"10.4": "four", "10.6": "six", "10.9": "closed", "10.1": "ingress", "172.": "out"}
    rows = [line.split() for line in listing.splitlines()[1:]]
    return {row[1]: known[row[3][:4]] for row in rows}


def test_init_uses_the_engines_default_address(hosts):
    assert info(hosts.cluster, "m1").advertise_addr == "192.0.2.1"


@pytest.mark.parametrize(
    ("network", "order"),
    [("six", ["six", "out", "ingress"]), ("closed", ["closed", "ingress", "out"])],
)
def test_the_label_gives_an_order_that_docker_swarm_has(hosts, network, order):
    task = create(hosts, network, f"--network {network} -p 8080 --label {LABEL}")
    expected = {f"eth{index}": role for index, role in enumerate(order)}
    assert roles(task.sh("ip -o -4 addr")) == expected
    hosts.docker("m1", "restart", hosts.docker("m1", "ps", "-q", "--filter", f"name=^{network}"))
    eventually(lambda: roles(task_of(hosts, network).sh("ip -o -4 addr")), expected)
    service(hosts, f"rm {network}")


def test_adding_the_label_replaces_the_tasks(hosts):
    task = create(hosts, "late", "--network four -p 8080")
    first = {"eth0": "four", "eth1": "out"}
    assert roles(task.sh("ip -o -4 addr")) == {**first, "ingress0": "ingress"}
    service(hosts, f"update --detach=false --update-monitor 1s --label-add {LABEL} late")
    assert roles(task_of(hosts, "late").sh("ip -o -4 addr")) == {**first, "eth2": "ingress"}
    service(hosts, "rm late")


def test_a_task_without_an_image_gets_the_names_too(hosts):
    flags = f"--detach=false --name bare --network four -p 8080 --label {LABEL}"
    service(hosts, f"create {flags} -- busybox httpd -f -p 8080")
    listing = service(hosts, "exec bare -- busybox ip -o -4 addr")
    assert roles(listing) == {"eth0": "four", "eth1": "out", "eth2": "ingress"}
    service(hosts, "rm bare")


class Tunnel:
    """One end of a WireGuard tunnel. It has its own /run, for the socket of wireguard-go."""

    def __init__(self, member, folder):
        folder.mkdir()
        self.member, self.folder = member, folder
        self.public = member.sh(f"wg genkey | tee {folder}/key | wg pubkey").strip()

    def configure(self, own, peer, other):
        key = (self.folder / "key").read_text()
        text = f"[Interface]\nPrivateKey={key}{own}\n[Peer]\nPublicKey={other.public}\n{peer}\n"
        (self.folder / "wg0.conf").write_text(text)

    def quick(self, action):
        script = f"mount --bind {self.folder} /run && wg-quick {action} /run/wg0.conf"
        command = ["nsenter", f"--net={self.member.netns}", "unshare", "-m", "sh", "-c", script]
        with (self.folder / "log").open("w") as log:
            done = subprocess.run(command, stdout=log, stderr=log, timeout=120, check=False)
        assert done.returncode == 0, (self.folder / "log").read_text()


def open_tap(stack, member, interface):
    with in_netns(member.netns):
        tap = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
        tap.bind((interface, ETH_P_ALL))
    tap.setblocking(False)
    return tap


def count_markers(tap):
    count = 0
    with contextlib.suppress(BlockingIOError):
        for _ in range(100_000):
            frame, (_, _, direction, *_) = tap.recvfrom(2000)
            count += direction == socket.PACKET_OUTGOING and MARKER in frame
    return count


def send_own_traffic(task):
    """Send datagrams from any address and from the ingress addresses, and return their number."""
    listed = task.sh("ip -o addr show ingress0 scope global").splitlines()
    sources = ["0.0.0.0", "::", *(line.split()[3].partition("/")[0] for line in listed)]
    for source in sources:
        family, target = (socket.AF_INET6, OUTSIDE6) if ":" in source else (socket.AF_INET, OUTSIDE)
        with in_netns(task.netns), socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.bind((source, 0))
            sock.sendto(MARKER, (target, 9))
    return len(sources)


def await_answers(outside):
    def ask(node):
        with in_netns(outside.netns), contextlib.suppress(OSError):
            by_tcp = " ".join(service_traffic.ask(node, 8000, timeout=0.5))
            return {by_tcp, service_traffic.ask_udp(node, 8000, timeout=1)}

    for client in (OUTSIDE, OUTSIDE6):
        for node in (f"{client[:-1]}1", f"{client[:-1]}2"):
            eventually(lambda node=node: ask(node), {f"vpn {client}"})


def test_the_port_of_a_wg_quick_client_answers_and_nothing_leaks(hosts, tmp_path):
    require_programs()
    lab = hosts.cluster.lab
    outside = on(lab, "out")
    task = create(hosts, "vpn", "--cap-add NET_ADMIN --network six -p 8000:8000 -p 8000:8000/udp")
    client, server = Tunnel(task, tmp_path / "client"), Tunnel(outside, tmp_path / "server")
    everything = f"Endpoint={OUTSIDE}:51820\nAllowedIPs=0.0.0.0/0,::/0"
    client.configure("Address=10.13.0.2/32,fd13::2/128", everything, server)
    server.configure(f"Address={FAR}/32\nListenPort=51820", "AllowedIPs=10.13.0.2,fd13::2", client)
    with contextlib.ExitStack() as stack:
        stack.callback(service_traffic.unserve)
        for end in (task, outside):
            stack.callback(end.attempt, "ip link del wg0")
        with in_netns(task.netns):
            for address in ("0.0.0.0", "::"):
                service_traffic.answer(address, "vpn")
        server.quick("up")
        await_answers(outside)
        rules = task.sh("ip rule; ip -6 rule")
        taps = [open_tap(stack, task, name) for name in ("eth0", "gw0", "ingress0")]
        assert send_own_traffic(task) == sum(map(count_markers, taps)) == 4

        def check():
            with contextlib.ExitStack() as inner:
                tunnel = open_tap(inner, task, "wg0")
                sent = send_own_traffic(task)  # The daemon has not moved its rules yet.
                await_answers(outside)
                assert sent + send_own_traffic(task) == count_markers(tunnel)
            assert sum(map(count_markers, taps)) == 0

        client.quick("up")
        for _ in range(10):
            check()
            client.quick("down")
            client.quick("up")
        lab.kill("m1")
        lab.start("m1")
        await_active(hosts.cluster, "m1", "w1")
        check()
        task.await_success(f"ping -c 1 -W 1 {FAR}")
        eventually(lambda: Report(lab, "m1", "vpn").problems, [])
        client.quick("down")
        eventually(lambda: task.sh("ip rule; ip -6 rule"), rules)
    service(hosts, "rm vpn")
