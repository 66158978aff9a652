"""Services keep working for the clients on w1 while it cannot reach w2."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from dataclasses import dataclass
from functools import partial

import dns.message
import dns.query
import pytest
from support.lab import failover
from support.lab.cluster import Cluster
from support.lab.failover import PORT, TUNNEL, Clients, ask, dropping, entering, leaving
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarm.linux.netns import in_netns
from swarmctl.lab.faults import PacketLoss

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(300)]

HOSTS = ("m1", "w1", "w2")
OTHERS = {"m1", "w1"}
LOAD_SECONDS = float(os.environ.get("OVERSWARM_LOAD_SECONDS", "600"))


@dataclass
class ServiceRoutes:
    """``routes`` has a client's namespace and an address for each way to reach the service."""

    cluster: Cluster
    client: str
    routes: list[tuple[str, str]]

    def resolve(self, name, kind="A"):
        with in_netns(self.client):
            reply = dns.query.udp(dns.message.make_query(name, kind), "127.0.0.11", timeout=30)
        return [record.address for records in reply.answer for record in records]

    def connect_to_w2(self, clients, kind=socket.SOCK_STREAM):
        return [clients.dial_server("w2", *route, kind) for route in self.routes]


@pytest.fixture(scope="module")
def site():
    with clean_lab("reach") as lab:
        lab.forks_daemons = True
        lab.build(HOSTS)
        lab.form(HOSTS)
        lab.add_bare("outside")
        cluster = Cluster(lab)
        cluster.swarm("m1", "update", "--dispatcher-heartbeat=60s")
        cluster.network("net", "--ipv6")
        create = partial(cluster.swarm, "m1", "service", "create", "-d", "--mode=global")
        rest = ("--network=net", "--", "sleep", "3600")
        create("--name=web", "-p", f"{PORT}:{PORT}", "-p", f"{PORT}:{PORT}/udp", *rest)
        create("--name=pool", "--endpoint-mode=dnsrr", *rest)
        with failover.serving({host: failover.task_netns(lab, host, "web") for host in HOSTS}):
            mesh = (lab.state.netns("outside"), lab.state.require("w1").address)
            site = ServiceRoutes(cluster, failover.task_netns(lab, "w1", "pool"), [mesh])
            for name in ("pool.net", "tasks.web.net"):
                eventually(lambda name=name: len(site.resolve(name)), 3)
            for kind in ("A", "AAAA"):
                (address,) = eventually(partial(site.resolve, "web", kind), bool)
                site.routes.append((site.client, address))
            yield site


@pytest.fixture
def clients():
    with Clients() as clients:
        yield clients


@pytest.mark.parametrize(
    ("source", "target"), [("w1", "w2"), pytest.param("w2", "w1", marks=pytest.mark.release)]
)
def test_handshakes_and_datagrams_move_to_reachable_tasks(site, clients, source, target):
    flows = site.connect_to_w2(clients, socket.SOCK_DGRAM)
    with dropping(site.cluster.lab, f"{leaving(source)} {entering(target)} {TUNNEL}"):
        connections = [clients.dial(*route) for route in site.routes * 30]
        for connection in connections:
            assert ask(connection) in OTHERS
        for flow in flows:
            eventually(partial(ask, flow, seconds=1), OTHERS.__contains__)
        eventually(lambda: len(site.resolve("pool")), 2)
        assert len(site.resolve("tasks.pool")) == 3
    eventually(lambda: len(site.resolve("pool")), 3)


def test_a_long_fault_resets_only_waiting_clients_and_is_reported(site, clients):
    connections = site.connect_to_w2(clients)
    idle = site.connect_to_w2(clients)
    with dropping(site.cluster.lab, f"{entering('w2')} {TUNNEL}"):
        for connection in connections:
            assert ask(connection) == "ConnectionResetError"
        doctor = site.cluster.attempt("m1", "doctor")
        assert doctor.returncode == 1
        assert "the tasks on w2 are avoided by" in doctor.stdout
    assert {ask(connection) for connection in idle} == {"w2"}
    site.connect_to_w2(clients)


def test_the_kernel_answers_for_a_paused_daemon(site, clients):
    lab = site.cluster.lab
    with dropping(lab, f"{entering('w2')} {TUNNEL}"):
        for route in site.routes * 30:
            clients.dial(*route)
        eventually(lambda: len(site.resolve("pool")), 2)
        lab.pause("w2")
        before = lab.state.log("w1").read_text().count("path.recovered")
    try:
        eventually(lambda: lab.state.log("w1").read_text().count("path.recovered") > before, True)
    finally:
        lab.resume("w2")


@pytest.mark.release
@pytest.mark.timeout(LOAD_SECONDS + 300)
def test_full_cpu_load_and_packet_loss_reset_no_connection(site, clients):
    lab = site.cluster.lab
    connections = site.connect_to_w2(clients) + site.connect_to_w2(clients)
    for _ in range(2 * os.cpu_count()):
        command = ["timeout", str(LOAD_SECONDS + 60), "sha256sum", "/dev/zero"]
        burner = clients.enter_context(subprocess.Popen(command))
        clients.callback(burner.terminate)
    lab.set_faults([PacketLoss(host="w2", percent=5)])
    clients.callback(lab.set_faults, [])
    end = time.monotonic() + LOAD_SECONDS
    while time.monotonic() < end:
        for connection in connections:
            assert ask(connection, seconds=120) == "w2"
        with Clients() as brief:
            for route in site.routes:
                assert ask(brief.dial(*route), seconds=120) in HOSTS
        time.sleep(0.1)
