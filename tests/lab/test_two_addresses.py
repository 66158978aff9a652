"""Cloud hosts on one private network, where only the manager advertises a public address."""

from __future__ import annotations

import re
import socket
from ipaddress import ip_address

import pytest
from support.lab.appliances import Member
from support.lab.cluster import Cluster
from support.lab.doctor import Report
from support.lab.labs import clean_lab
from support.lab.nodes import await_active, await_traffic
from support.waiting import eventually

from agent.dataplane.plan import probe_packet
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.lab, pytest.mark.long]

PUBLIC = {"m1": "192.0.2.1", "w1": "192.0.2.2"}
PRIVATE = {"m1": "198.51.100.1", "w1": "198.51.100.2"}


def sh(netns, script):
    return Member(str(netns), "").sh(script)


def build(lab, workers_nat):
    lab.build(["m1", "w1"])
    lab.set_nat("m1", "one-to-one")
    lab.set_nat("w1", workers_nat)
    netns = lab.state.netns
    sh(netns("m1"), f"ip link add lan0 type veth peer name lan0 netns {netns('w1')}")
    for host, other in (("m1", "w1"), ("w1", "m1")):
        route = f"ip route add {PRIVATE[other]} dev lan0 src {PRIVATE[host]}"
        sh(netns(host), f"ip link set lan0 up; {route}; sysctl -w net.ipv4.conf.all.rp_filter=1")


def form(lab):
    cluster = Cluster(lab)
    cluster.swarm("m1", "init", "--advertise-addr", PUBLIC["m1"])
    cluster.swarm("w1", "join", "--token", lab.tokens("m1")["worker"], PUBLIC["m1"])
    cluster.network("blue")
    for host in PUBLIC:
        cluster.serve(host, f"on-{host}", "blue")
    return cluster


def tunnel_table(lab, host):
    return sh(lab.state.netns(host), "nft list table inet overswarm-tunnel")


def test_each_node_accepts_the_others_second_address():
    with clean_lab("second") as lab:
        build(lab, "one-to-one")
        cluster = form(lab)
        await_traffic(cluster, "m1", "w1")
        eventually(lambda: Report(lab, "m1").lines("failed", names=None), [])
        lab.kill("m1")  # The worker's next daemon cannot obtain a new proof.
        lab.kill("w1")
        lab.start("w1")
        cluster.eventually_executes("w1", "on-w1", "busybox", "ping", "-c1", "-W1", "on-m1")
        lab.start("m1")
        await_active(cluster, "m1", "w1")
        assert f"{PRIVATE['m1']} : {PUBLIC['m1']}" in tunnel_table(lab, "w1")


def test_a_shared_nat_admits_no_neighbour_and_the_doctor_has_the_cure():
    with clean_lab("shared") as lab:
        build(lab, "masquerade")
        lab.add_bare("other")
        router, neighbour = lab.state.router_netns("w1"), lab.state.netns("other")
        forward = "iifname eth0 tcp dport 7946 counter dnat to 10.77.0.2"
        sh(
            router,
            f"ip link add n0 up type veth peer name n0 netns {neighbour};"
            "ip addr add 10.77.0.1/24 dev n0;"
            f"nft add rule ip lab_nat inbound {forward}",
        )
        sh(
            neighbour,
            "ip link set n0 up; ip addr add 10.77.0.2/24 dev n0;"
            f"ip route add {PUBLIC['m1']} via 10.77.0.1",
        )
        with in_netns(neighbour):
            listener = socket.create_server(("", 7946))
            sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with listener, sender:
            cluster = form(lab)
            listener.settimeout(120)
            for _ in range(2):  # The neighbour gets the manager's challenge, and sends it back.
                with listener.accept()[0] as connection:
                    connection.sendall(connection.recv(1000))
            count = "udp length 1058 counter;"
            chains = [
                f"chain c{number} {{ type filter hook input priority {priority}; {count} }};"
                for number, priority in enumerate((-500, 500))
            ]
            manager = lab.state.netns("m1")
            sh(manager, f"nft 'table inet tap {{ {' '.join(chains)} }}'")
            ends = ip_address(PRIVATE["w1"]), ip_address(PUBLIC["m1"])
            for vni in (4096, 4097):  # ingress and blue
                packet = probe_packet.build(vni, *ends, (9, 9), bytes(1000))
                sender.sendto(packet, (PUBLIC["m1"], 4789))
            counted = lambda: re.findall(r"packets (\d+)", sh(manager, "nft list table inet tap"))  # noqa: E731
            eventually(counted, ["2", "0"])

        cure = f"node set-address --data-path-addr {PRIVATE['m1']}"
        eventually(
            lambda: "".join(Report(lab, "m1").lines("failed", names=["tunnels"])),
            lambda text: f"from {PUBLIC['w1']}" in text and f"on m1: swarm {cure}" in text,
        )
        cluster.swarm("m1", *cure.split())
        await_traffic(cluster, "m1", "w1")
        eventually(lambda: "second-addresses" in tunnel_table(lab, "w1"), False)
