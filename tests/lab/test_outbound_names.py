"""Outbound rules with host names on a real daemon, from the first audit to a restart."""

from __future__ import annotations

import contextlib
import json
import socket
import sys
import threading

import dns.message
import dns.rdatatype
import dns.rrset
import pytest
from support.docker.docker_clients import docker_lab
from support.lab.cluster import Cluster
from support.lab.traces import trace
from support.waiting import eventually

from swarm.linux.netns import in_netns
from swarmctl.lab import processes

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

ADDRESSES = {
    "api.example.com": "198.51.100.1",
    "a.example.org": "198.51.100.2",
    "b.example.org": "198.51.100.3",
    "c.example.org": "198.51.100.4",
    "other.example.net": "198.51.100.5",
}
CONNECT = """
import socket, sys, dns.message, dns.query
for host in sys.argv[1:]:
    if not host[0].isdigit():
        reply = dns.query.udp(dns.message.make_query(host, "A"), "127.0.0.11", timeout=60)
        host = str(reply.answer[-1][0])
    with socket.socket() as sock:
        sock.settimeout(20)
        print({0: "open", 111: "reset"}.get(sock.connect_ex((host, 443)), "fails"))
"""


@contextlib.contextmanager
def outside(lab):
    """Provide a name server whose names are aliases of hosts that listen on port 443."""
    lab.add_bare("site")
    address, done = lab.state.require("site").address, threading.Event()
    for host, *words in (
        ("m1", "ip", "route", "add", "198.51.100.0/24", "via", address),
        ("site", "ip", "route", "add", "local", "198.51.100.0/24", "dev", "lo"),
    ):
        assert lab.run(host, *words).returncode == 0
    with in_netns(str(lab.state.netns("site"))):
        server, names = socket.create_server(("", 443)), socket.socket(type=socket.SOCK_DGRAM)
    names.bind((address, 53))
    names.settimeout(0.1)

    def answer():
        while not done.is_set():
            with contextlib.suppress(TimeoutError):
                data, client = names.recvfrom(512)
                reply = dns.message.make_response(dns.message.from_wire(data))
                (question,) = reply.question
                name = question.name.to_text(omit_final_dot=True)
                if question.rdtype == dns.rdatatype.A and name in ADDRESSES:
                    reply.answer += (
                        dns.rrset.from_text(question.name, 3600, "IN", "CNAME", "edge.cdn.test."),
                        dns.rrset.from_text("edge.cdn.test.", 3600, "IN", "A", ADDRESSES[name]),
                    )
                names.sendto(reply.to_wire(), client)

    thread = threading.Thread(target=answer)
    with server, names:
        thread.start()
        try:
            yield address
        finally:
            done.set()
            thread.join()


def test_a_service_adopts_rules_by_name_and_keeps_them_while_the_daemon_restarts():
    with docker_lab("hosts", "m1") as machines:
        machines.form("m1")
        lab, cluster = machines.lab, Cluster(machines.lab)
        with outside(lab) as name_server:
            config = machines.engines["m1"].folder / "daemon.json"
            config.write_text(json.dumps({**json.loads(config.read_text()), "dns": [name_server]}))
            cluster.network("net", "--policy", "audit")
            machines.docker(
                "m1", "service", "create", "-d", "--no-resolve-image", "--name", "api",
                "--network", "net", "--label", "overswarm.outbound=all to any",
                "busybox", "sh", "-c", "echo page > /index.html; exec httpd -f -p 8080 -h /",
            )  # fmt: skip
            machines.until("m1", ["service", "ls", "--format", "{{.Replicas}}"], "1/1")
            client = machines.docker("m1", "ps", "--format", "{{.Names}}")
            netns = machines.engines["m1"].process_directory(client) / "ns" / "net"

            def connect(*hosts):
                words = ("nsenter", f"--net={netns}", sys.executable, "-c", CONNECT, *hosts)
                result = lab.run("m1", *words, timeout=180)
                assert result.returncode == 0, result.stderr
                return result.stdout.split()

            check_adoption(cluster, client, connect)
            check_restart(cluster, client, connect)


def flows(cluster):
    listed = cluster.swarm("m1", "flows", "--format", "json").splitlines()
    return {(each["To"], each["Server"], each["Verdict"]) for each in map(json.loads, listed)}


def check_adoption(cluster, client, connect):
    api, other = ADDRESSES["api.example.com"], ADDRESSES["other.example.net"]
    assert connect("api.example.com") == ["open"]
    assert ("api.example.com", api, "allowed") in flows(cluster)
    assert "api.example.com" in cluster.swarm("m1", "flows", "--filter", f"server={api}")
    cluster.eventually_fetches("m1", "net", "http://api:8080/")  # an unused network gets no rules
    assert "443 to api.example.com" in cluster.swarm("m1", "policy", "suggest", "net")

    rules = "443 to api.example.com, *.example.org"
    update = ("service", "update", "-d", "--outbound-rm", "all to any", "--outbound-add", rules)
    cluster.swarm("m1", *update, "api")
    eventually(lambda: connect(other, api), ["reset", "open"])
    hosts = (ADDRESSES["a.example.org"], "a.example.org", "other.example.net")
    assert connect(*hosts) == ["reset", "open", "reset"]
    assert ("other.example.net", other, "refused") in flows(cluster)

    found = trace(cluster, client, "api.example.com", "--port", "443")
    assert found["Works"]
    assert any(hop["Text"].endswith(f"rule of api: {rules}") for hop in found["Hops"])
    found = trace(cluster, client, "other.example.net", "--port", "443")
    assert "--outbound-add '443 to other.example.net' api" in found["Hops"][-1]["Fix"]


def check_restart(cluster, client, connect):
    lab, (a, b, c) = cluster.lab, (ADDRESSES[f"{each}.example.org"] for each in "abc")
    eventually(lambda: len(processes.find_module(lab.state, "m1", "agent.keeper_main")), 1)
    (keeper,) = processes.find_module(lab.state, "m1", "agent.keeper_main")
    stopped = lab.kill("m1")
    eventually(lambda: any(map(processes.start_time, stopped)), False)
    assert connect(a, b, "b.example.org", "other.example.net") == ["open", "reset", "open", "reset"]

    lab.start("m1")
    eventually(lambda: processes.start_time(keeper), 0)
    assert connect(a, b, c, "c.example.org") == ["open", "open", "reset", "open"]
    eventually(lambda: cluster.attempt("m1", "trace", client, b, "--port", "443").returncode, 0)
    assert ("b.example.org", b, "allowed") in flows(cluster)
