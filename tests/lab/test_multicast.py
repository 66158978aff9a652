"""Multicast, floating addresses, gateways and bridged networks with ordinary programs."""

from __future__ import annotations

import contextlib
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from support.docker.docker_clients import docker_lab
from support.lab import appliances, discovery
from support.lab.cluster import Cluster
from support.lab.nodes import await_active
from support.lab.traces import trace
from support.namespaces import packets
from support.namespaces.groups import PORT, listeners, send
from support.waiting import eventually

from swarm.linux.netns import in_netns
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

FLOATING = ("10.77.0.100", "fd00:77::100")
HOSTS = ("m1", "w1")
VRRP = """
version: "3.8"
services:
  proxy:
    image: busybox
    hostname: "{{{{.Node.Hostname}}}}"
    command: sh -c "hostname > /www/index.html; httpd -h /www; exec {program} -nlPG -f /conf -p /pid -r /vrrp"
    cap_add: [NET_ADMIN]
    volumes: ["/usr:/usr:ro", "/usr/lib:/lib:ro", "/usr/lib64:/lib64:ro"]
    configs: [{{source: conf, target: /conf}}]
    networks: [front]
    deploy: {{mode: global, restart_policy: {{condition: none}}}}
networks:
  front: {{external: true}}
configs: {{conf: {{file: ./conf}}}}
"""  # noqa: E501
GATEWAY = """
version: "3.8"
services:
  vpn:
    image: busybox
    command: sh -c "ip route add local 192.168.50.0/24 dev lo && exec httpd -f -h /www"
    cap_add: [NET_ADMIN]
    networks: [back]
    deploy: {placement: {constraints: [node.hostname == w1]}}
networks:
  back:
    attachable: true
    ipam: {config: [subnet: 10.78.0.0/24]}
    driver_opts:
      overswarm.routes: 192.168.50.0/24 via vpn
      overswarm.floating: 10.78.0.100 on nobody
      overswarm.multicast.rate: 10
"""
BRIDGED = """
version: "3.8"
services:
  web:
    image: busybox
    command: httpd -f -h /www
    ports: ["8079:80"]
    networks: [segment]
    deploy:
      labels: {overswarm.address.1: 10.81.0.140, overswarm.vip: 10.81.0.150}
      placement: {constraints: [node.hostname == w1]}
networks:
  segment: {external: true}
"""


@pytest.fixture(scope="module")
def hosts():
    discovery.require_programs()
    with docker_lab("mcast", *HOSTS) as hosts:
        hosts.form(*HOSTS)
        yield hosts
        Cluster(hosts.lab).swarm("w1", "leave")
        assert not (hosts.lab.state.run_dir("w1") / "netns").exists()


@pytest.fixture
def cluster(hosts):
    return Cluster(hosts.lab)


def deploy(hosts, folder, name, text):
    (folder / "stack.yml").write_text(text)
    hosts.docker(
        "m1", "stack", "deploy", "--resolve-image=never", "-c", f"{folder}/stack.yml", name
    )


def inside(netns, *words):
    command = ["nsenter", f"--net={netns}", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=30).stdout


def page(netns, address):
    host = f"[{address}]" if ":" in address else address
    return inside(netns, "wget", "--no-proxy", "-T1", "-t1", "-qO-", f"http://{host}/").strip()


def client(cluster, host, name, network):
    cluster.swarm(
        host, "process", "run", "-d", "--name", name, "--network", network, "sleep", "900"
    )
    return discovery.namespace_of(cluster.lab, host, name)


def inspect(hosts, host, network):
    return json.loads(hosts.docker(host, "network", "inspect", network))[0]


@pytest.mark.release
def test_avahi_discovers_every_kind_of_container_on_other_hosts(hosts, cluster, tmp_path):
    cluster.network("lan", "--multicast", "swarm", "--ipv6")
    client(cluster, "m1", "process", "lan")
    create = ("service", "create", "--no-resolve-image", "-q", "--constraint", "node.hostname==w1")
    hosts.docker("m1", *create, "--name", "task", "--network", "lan", "busybox", "sleep", "900")
    hosts.docker(
        "w1", "run", "-d", "--name", "docker", "--network", "lan", "busybox", "sleep", "900"
    )
    with contextlib.ExitStack() as stack:
        netns = f"{hosts.lab.name}-cni"
        subprocess.run(["ip", "netns", "add", netns], check=True)
        stack.callback(subprocess.run, ["ip", "netns", "del", netns], check=True)
        subprocess.run(
            [hosts.lab.state.run_dir("w1") / "runtimes/usr/lib/cni/overswarm"],
            env={
                "CNI_COMMAND": "ADD",
                "CNI_CONTAINERID": "c" * 64,
                "CNI_NETNS": f"/run/netns/{netns}",
                "CNI_IFNAME": "eth0",
                "CNI_ARGS": "K8S_POD_NAME=cni",
            },
            input=json.dumps({"cniVersion": "1.1.0", "name": "lan", "type": "overswarm"}).encode(),
            capture_output=True,
            check=True,
        )
        addresses = {}
        for name in ("process", "task", "docker", "cni"):
            place = discovery.namespace_of(hosts.lab, "m1" if name == "process" else "w1", name)
            wait_until(
                lambda place=place: "dev eth0" in inside(place, "ip", "route", "get", "239.1.1.1"),
                seconds=20,
                what=f"{name} has no route for multicast",
            )
            (link,) = json.loads(inside(place, "ip", "-j", "addr", "show", "eth0"))
            addresses[name] = {each["local"] for each in link["addr_info"]}
            stack.enter_context(discovery.avahi(place, tmp_path / name, name))
        for other in ("task", "docker", "cni"):
            for asker, name, version in (("process", other, 4), (other, "process", 6)):
                wait_until(
                    lambda a=asker, n=name, v=version: (
                        discovery.resolve(tmp_path / a, n, v) in addresses[n]
                    ),
                    seconds=60,
                    what=lambda a=asker, n=name: (
                        f"{a} does not find {n}: {(tmp_path / a / 'log').read_text()}"
                    ),
                )
    found = trace(cluster, "docker", "224.0.0.251")
    assert found["Hops"][-1]["Text"].endswith("on network lan, and to 1 other node"), found
    assert {hop["Status"] for hop in found["Hops"]} == {"ok"}


@pytest.mark.release
def test_keepalived_fails_over_between_hosts(hosts, cluster, tmp_path):
    """After its container was killed, and while an agent has been restarted."""
    flags = ["--ipv6", "--subnet", "10.77.0.0/24", "--subnet", "fd00:77::/64"]
    cluster.network("front", *flags, *(f"--floating={each} on proxy" for each in FLOATING))
    clients = [client(cluster, host, f"visitor-{host}", "front") for host in HOSTS]
    assert trace(cluster, "visitor-m1", FLOATING[0])["Fault"] == "no-holder"
    (tmp_path / "conf").write_text(
        discovery.keepalived_conf(f"{FLOATING[0]}/24", f"{FLOATING[1]}/64", interval=3)
    )
    deploy(hosts, tmp_path, "ha", VRRP.format(program=discovery.KEEPALIVED))
    replicas = ["service", "ls", "--filter", "name=ha_proxy", "--format", "{{.Replicas}}"]
    hosts.until("m1", replicas, "2/2")
    proxies = {host: discovery.namespace_of(hosts.lab, host, "ha_proxy") for host in HOSTS}

    def elected(address):
        """Wait until one container has an address, and all clients reach it; return its host."""
        seen = []

        def agree():
            holders = [h for h, netns in proxies.items() if address in inside(netns, "ip", "addr")]
            seen[:] = [holders, [page(netns, address) for netns in clients]]
            return len(holders) == 1 and seen[1] == holders * 2

        wait_until(agree, seconds=60, what=lambda: f"holders of {address}, and answers: {seen}")
        return seen[0][0]

    elected(FLOATING[1])
    master = elected(FLOATING[0])
    (backup,) = set(HOSTS) - {master}
    assert trace(cluster, f"visitor-{backup}", FLOATING[0], "--port", "80")["Works"]
    shown = inspect(hosts, backup, "front")["FloatingAddresses"][FLOATING[0]]
    assert shown["Name"].startswith("ha_proxy."), shown
    assert shown["Address"] in inside(proxies[master], "ip", "addr")

    inside(clients[0], "ip", "addr", "add", f"{FLOATING[0]}/32", "dev", "eth0")
    hosts.lab.kill("w1")
    answer = eventually(lambda: page(clients[1], FLOATING[0]), bool)
    assert answer == master, "other containers cannot take it"
    inside(clients[0], "ip", "addr", "del", f"{FLOATING[0]}/32", "dev", "eth0")
    hosts.lab.start("w1")
    await_active(cluster, "w1")
    assert elected(FLOATING[0]) == master

    del proxies[master]
    hosts.docker(master, "kill", hosts.docker(master, "ps", "-q", "--filter", "name=ha_proxy"))
    assert [elected(address) for address in FLOATING] == [backup, backup]


def test_a_service_is_the_gateway_of_a_prefix(hosts, cluster, tmp_path):
    deploy(hosts, tmp_path, "site", GATEWAY)
    user = client(cluster, "m1", "user", "site_back")

    def reaches():
        wait_until(
            lambda: page(user, "192.168.50.7"), seconds=60, what="no way through the gateway"
        )

    reaches()
    found = trace(cluster, "user", "192.168.50.7", "--port", "80")
    assert found["Works"], found
    assert [hop["Name"] for hop in found["Hops"]][1] == "gateway"
    assert trace(cluster, "user", "192.168.50.7", "--port", "81")["Fault"] == "no-answer"
    shown = inspect(hosts, "m1", "site_back")
    assert shown["Routes"]["192.168.50.0/24"]["Name"].startswith("site_vpn.1.")
    assert shown["FloatingAddresses"] == {"10.78.0.100": None}

    gateway = discovery.namespace_of(hosts.lab, "w1", "site_vpn")
    other = client(cluster, "w1", "other", "site_back")
    address = cluster.address("m1", "user")
    with listeners([user]) as (listener,):
        send(other, address, b"forged", source="192.168.50.7")
        send(gateway, address, b"forged", source="192.168.51.7")
        send(gateway, address, b"routed", source="192.168.50.7")
        assert [each.data for each in listener.take(1)] == [b"routed"]

    send(user, "239.1.1.1", count=500)
    assert inspect(hosts, "m1", "site_back")["MulticastDropped"] > 0
    assert trace(cluster, "user", "10.78.0.255")["Hops"][-1]["Fault"] == "rate-limit"

    hosts.docker("m1", "service", "scale", "site_vpn=0")
    wait_until(
        lambda: trace(cluster, "user", "192.168.50.7")["Fault"] == "no-gateway",
        seconds=60,
        what="the route stays",
    )
    move = ("--constraint-rm", "node.hostname == w1", "--constraint-add", "node.hostname == m1")
    hosts.docker("m1", "service", "update", "-d", *move, "--replicas", "1", "site_vpn")
    reaches()


@pytest.mark.release
def test_none_of_them_is_a_way_around_a_policy(hosts, cluster):
    """Only ``friend`` may send to ``server``, and through it to the prefix."""
    options = ("--floating", "10.79.0.100", "--route", "192.168.60.0/24 via server")
    cluster.network("strict", "--subnet", "10.79.0.0/24", "--policy", "enforce", *options)
    rule = f"{PORT}/udp from container:friend"
    allowed = (f"--allow=server={rule}", f"--allow=192.168.60.0/24={rule}")
    cluster.swarm("m1", "network", "update", *allowed, "strict")
    server, bystander, near, far, friend = (
        client(cluster, host, name, "strict")
        for host, name in (
            ("w1", "server"),
            ("w1", "bystander"),
            ("w1", "near"),
            ("m1", "far"),
            ("m1", "friend"),
        )
    )
    inside(server, "ip", "addr", "add", "10.79.0.100/24", "dev", "eth0")
    inside(server, "ip", "addr", "add", "192.168.60.7/32", "dev", "lo")
    with listeners([server, bystander], "239.1.1.1") as (served, other):
        for target in ("239.1.1.1", "10.79.0.255", "10.79.0.100", "192.168.60.7"):

            def arrives(target=target):
                send(friend, target, b"allowed", ttl=9)
                return served.take()

            wait_until(arrives, seconds=30, what=f"the rule does not admit packets to {target}")
            for netns in (near, far):
                send(netns, target, b"refused", ttl=9)
            send(friend, target, b"allowed", ttl=9)
            assert {each.data for each in served.take(1, quiet=0.3)} == {b"allowed"}, target
        send(server, cluster.address("w1", "bystander"), source="192.168.60.7")
        send(server, cluster.address("w1", "bystander"), source="10.79.0.100")
        assert other.take(quiet=0.3) == []


def test_a_bridged_network_carries_services_and_network_appliances(hosts, cluster, tmp_path):
    appliances.require_programs()
    subnets = ("--subnet=10.81.0.0/24", "--subnet=10.82.0.0/24", "--subnet=fd00:81::/64")
    cluster.network("segment", "--opt=overswarm.l2=true", "--ipv6", *subnets)
    deploy(hosts, tmp_path, "l2", BRIDGED)

    def start(host, name, address):
        flags = ("--network=segment", f"--ip={address}", "--stop-signal=KILL")
        hosts.docker(host, "run", "-d", "--name", name, *flags, "busybox", "sleep", "900")
        return appliances.Member(discovery.namespace_of(hosts.lab, host, name), address)

    a = start("m1", "l2-a", "10.81.0.21")
    b = start("m1", "l2-b", "10.81.0.22")
    c = start("w1", "l2-c", "10.81.0.23")
    other = start("w1", "l2-other", "10.82.0.24")
    fetch = "wget --no-proxy -T1 -t1 -qO-"
    for member in (a, c, other):
        for address in ("10.81.0.150", "10.81.0.140"):
            member.await_success(f"{fetch} http://{address}/")
    task = appliances.Member(discovery.namespace_of(hosts.lab, "w1", "l2_web"), "10.81.0.140")
    task.await_success(f"{fetch} http://10.81.0.150/")
    for script in ("ping -4 -c1 -W1 web", "ping -6 -c1 -W1 web", "ping -c1 -W1 -t1 l2-other"):
        command = ("docker", "exec", "l2-a", "sh", "-c", script)
        eventually(lambda command=command: hosts.lab.run("m1", *command).returncode, 0)
    # Outbound access, to a published port of the other host.
    a.await_success(f"{fetch} http://{hosts.lab.state.hosts['w1'].address}:8079/")

    appliances.check_dhcp(tmp_path, a, c, "10.81.0.210")
    appliances.check_ospf(tmp_path, a, c)
    appliances.check_keepalived(tmp_path, a, b, c, "10.81.0.200")
    appliances.check_vpn(tmp_path, a, c, b)

    a.sh("ip route add 198.18.9.0/24 via 10.81.0.150")
    assert "tasks.l2_web" in cluster.attempt("m1", "trace", "l2-a", "198.18.9.1").stdout

    task.sh("ip link set eth0 address 06:00:00:00:01:40")
    for address in ("10.81.0.150", "10.81.0.140"):
        a.await_success(f"{fetch} http://{address}/")

    c.sh("ip addr add 10.81.0.201/24 dev eth0")
    a.await_success("ping -c 1 -W 1 10.81.0.201")
    with contextlib.ExitStack() as stack:
        pingers = []
        for address in ("10.81.0.201", "10.81.0.150"):
            with in_netns(a.netns):
                pingers.append(packets.Pinger(address))
            stack.enter_context(pingers[-1].socket)
        restart = stack.enter_context(ThreadPoolExecutor(1)).submit(_restart, hosts, cluster, "w1")
        while not wait([restart], timeout=0.01).done:
            assert all(pinger.ping(10) for pinger in pingers)
        restart.result()


def _restart(hosts, cluster, host):
    hosts.lab.kill(host)
    hosts.lab.start(host)
    await_active(cluster, host)
