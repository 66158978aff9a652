"""Network policies on real daemons, set through ``swarm`` and the stock ``docker`` command."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from support.lab.cluster import PROGRAM, Cluster
from support.lab.labs import clean_lab
from support.lab.traces import trace
from support.namespaces import groups
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long]

SERVE = ("--", *PROGRAM, "serve", "8080")
CONNECT = """
import socket, sys, time
for _ in range(200):  # until this node has heard of the server
    try:
        socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=20)
    except ConnectionRefusedError:
        print("reset")
    except TimeoutError:
        print("hangs")
    except OSError:
        time.sleep(0.05)
        continue
    else:
        print("open")
    break
"""


def connect(cluster, host, target, *flags, port=8080):
    """Return what becomes of the first connection of a new container."""
    command = ("--", sys.executable, "-c", CONNECT, target, str(port))
    return cluster.swarm(
        host, "process", "run", "--rm", "--network", "net", *flags, *command
    ).strip()


def netns(cluster, host, name):
    found = cluster.swarm(
        host, "process", "ps", "-q", "--no-trunc", "--filter", f"name={name}"
    ).strip()
    (path,) = (cluster.lab.state.run_dir(host) / "container-netns").glob(f"{found[:12]}*")
    return str(path)


def inside(path, *argv):
    command = ["nsenter", f"--net={path}", *argv]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


def connect_from(path, address, port=8080):
    return inside(path, sys.executable, "-c", CONNECT, address, str(port)).strip()


def hop(found, name):
    return next(each for each in found["Hops"] if each["Name"] == name)


def test_rules_of_services_and_containers():
    with clean_lab("rules") as lab:
        lab.build(["m1", "w1", "w2"])
        lab.form(["m1", "w1", "w2"])
        cluster = Cluster(lab)
        swarm = cluster.swarm
        cluster.network("net", "--ipv6")
        create = ("service", "create", "--network", "net", "--name")
        advice = "swarm network update --policy enforce net"
        assert advice in cluster.refused("m1", *create, "x", "--allow", "none", "true")
        guest = (
            "process", "run", "--rm", "--network", "net", "--label", "overswarm.allow=none", "true",
        )  # fmt: skip
        assert advice in cluster.refused("w2", *guest, status=125)
        listed = ("process", "run", "--label", "overswarm.clients=none", "true")
        assert "of a service" in cluster.refused("w2", *listed, status=125)
        swarm("m1", "network", "update", "--policy", "open", "net")
        created = cluster.attempt(
            "m1", *create, "db", "--constraint", "node.hostname==w1", "-p", "8088:8080",
            "--allow", "8080 from label:role=api", *SERVE,
        )  # fmt: skip
        assert "network net is open, so the rules of db have no effect" in created.stderr
        assert "is not a port" in cluster.refused("m1", *create, "x", "--allow", "y from z", "true")
        tasks = swarm("m1", "service", "ps", "-q", "db")
        swarm("w2", "process", "run", "-d", "--name", "web", "--network", "net", *SERVE)
        eventually(lambda: connect(cluster, "w2", "db"), "open")

        changed = cluster.attempt("m1", "network", "update", "--policy", "enforce", "net")
        assert "db publishes port 8080, which the network's policy does not cover" in changed.stderr
        eventually(lambda: connect(cluster, "w2", "db"), "reset")
        for host in ("m1", "w1", "w2"):  # the first has no router yet
            assert connect(cluster, host, "db", "--label", "role=api") == "open"
            assert connect(cluster, host, "db", "--label", "role=web") == "reset"
        found = trace(cluster, "web", "db", "--port", "8080")
        assert found["Fault"] == "policy"
        fix = "swarm service update --allow-add '8080 from container:web' db"
        assert hop(found, "policy")["Fix"] == fix

        swarm("m1", "service", "update", "--allow-add", "8080 from container:web", "db")
        eventually(lambda: trace(cluster, "web", "db", "--port", "8080")["Works"], True)
        text = hop(trace(cluster, "web", "db", "--port", "8080"), "policy")["Text"]
        assert text == "allowed by this rule of db: 8080 from container:web"
        assert swarm("m1", "service", "ps", "-q", "db") == tasks

        # Standalone servers: rules in their own label, and in the network's.
        own = ("--label", "overswarm.allow=8080 from container:a")
        swarm("w2", "process", "run", "-d", "--name", "cache", "--network", "net", *own, *SERVE)
        eventually(lambda: connect(cluster, "w1", "cache", "--name", "a"), "open")
        assert connect(cluster, "w1", "web", "--name", "b") == "reset"
        swarm("m1", "network", "update", "--allow", "web=8080 from container:b", "net")
        eventually(lambda: connect(cluster, "w1", "web", "--name", "b"), "open")
        assert connect(cluster, "w1", "cache", "--name", "b") == "reset"

        # A published port is a way around the rules, unless the client has outbound rules.
        node = lab.state.require("w1").address
        assert connect(cluster, "w2", node, port=8088) == "open"
        for rule, outcome in (("none", "reset"), (f"8088 to {node}", "open")):
            limit = ("--label", f"overswarm.outbound={rule}")
            assert connect(cluster, "w2", node, *limit, port=8088) == outcome

        # Without managers and agents, and with restarted agents that find no manager.
        clients = [netns(cluster, "w2", name) for name in ("web", "cache")]
        vips = "{{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}"
        listed = re.findall(r"(\S+)/", swarm("m1", "service", "inspect", "-f", vips, "db"))

        def outcomes():
            return [connect_from(client, vip) for client in clients for vip in listed[-2:]]

        wanted = ["open", "open", "reset", "reset"]
        for host in ("m1", "w1", "w2"):
            lab.kill(host)
        assert outcomes() == wanted
        for host in ("w1", "w2"):
            lab.start(host)
        assert outcomes() == wanted
        for router in (lab.state.run_dir("w2") / "netns").iterdir():
            lab.run("w2", "nsenter", f"--net={router}", "nft", "flush", "ruleset")
        eventually(outcomes, wanted)
        lab.start("m1")
        eventually(
            lambda: cluster.attempt("m1", "network", "update", "--policy", "open", "net").stdout,
            "net\n",
        )
        eventually(outcomes, ["open"] * 4)


def test_floating_addresses_gateways_and_multicast_are_no_way_around(cluster):
    floating, behind, group = "10.55.0.100", "192.168.55.1", "239.1.2.3"
    cluster.network(
        "pol", "--subnet", "10.55.0.0/24", "--policy", "enforce",
        "--opt", f"overswarm.floating={floating}",
        "--opt", "overswarm.routes=192.168.55.0/24 via pol-gate",
    )  # fmt: skip
    hosts = {"pol-gate": "w1", "pol-near": "w1", "pol-friend": "w2", "pol-other": "w2"}
    for name, host in hosts.items():
        cluster.serve(host, name, "pol")
    gate, near, friend, other = (netns(cluster, host, name) for name, host in hosts.items())
    cluster.swarm(
        "m1", "network", "update", "pol",
        "--allow", f"pol-gate=8080, {groups.PORT}/udp from container:pol-friend",
        "--allow", "192.168.55.0/24=8080 from container:pol-other",
        "--allow", "pol-friend=8080 from 192.168.55.0/24",
    )  # fmt: skip
    inside(gate, "ip", "address", "add", f"{floating}/32", "dev", "eth0")
    inside(gate, "ip", "address", "add", f"{behind}/32", "dev", "lo")
    eventually(lambda: connect_from(friend, floating), "open")
    eventually(lambda: connect_from(other, behind), "open")
    assert connect_from(other, floating) == connect_from(near, floating) == "reset"
    assert connect_from(friend, behind) == connect_from(near, behind) == "reset"
    found = trace(cluster, "pol-other", floating, "--port", "8080")
    assert "no rule of pol-gate allows container:pol-other" in hop(found, "policy")["Text"]
    assert trace(cluster, "pol-other", behind, "--port", "8080")["Works"]

    bound = CONNECT.replace("timeout=20", f"timeout=20, source_address=('{behind}', 0)")
    for name, outcome in (("pol-friend", "open"), ("pol-other", "reset")):
        address = cluster.address("w2", name)
        assert inside(gate, sys.executable, "-c", bound, address, "8080").strip() == outcome

    with groups.listeners([gate, near, other], group) as listeners:
        for sender in (near, other, friend):
            for target in (group, "10.55.0.255"):
                groups.send(sender, target, sender.encode())
        assert [each.data for each in listeners[0].take(2)] == [friend.encode()] * 2
        for listener, own in zip(listeners[1:], (near, other), strict=True):
            assert {each.data for each in listener.take()} <= {own.encode()}
    for name, host in hosts.items():
        cluster.remove(host, name)
    cluster.remove_network("pol")


STACK = """
version: "3.8"
services:
  db:
    image: busybox
    command: sh -c "echo data > /index.html; exec httpd -f -h /"
    stop_grace_period: 0s
    networks: [net]
    deploy:
      placement: {{constraints: [node.hostname == m1]}}
      labels:
        overswarm.allow: |
          80 from {client}
          80 from label:role=tool
  api:
    image: busybox
    command: sh -c "wget -qO- {outside} > /first 2>&1; echo end >> /first; exec sleep 999"
    stop_grace_period: 0s
    networks: [net]
    deploy:
      placement: {{constraints: [node.hostname == w1]}}
      labels: {labels}
networks:
  net: {{driver: overlay, attachable: true, labels: {{overswarm.policy: enforce}}}}
"""


@pytest.mark.interop
def test_a_stack_file_and_docker_run(docker_cluster, tmp_path):
    hosts = docker_cluster
    node = hosts.lab.state.require("m1").address
    outside, file = f"http://{node}:8099/", tmp_path / "stack.yml"
    page = "echo outside > /index.html; exec httpd -f -h /"
    hosts.docker(
        "m1",
        "run",
        "-d",
        "--init",
        "--network",
        "host",
        "busybox",
        "sh",
        "-c",
        f"{page} -p 8099",
    )

    def deploy(client, labels="{}"):
        file.write_text(STACK.format(client=client, labels=labels, outside=outside))
        words = ("stack", "deploy", "--resolve-image", "never", "-c", str(file), "shop")
        return hosts.lab.run("m1", "docker", *words)

    def api():
        return hosts.docker("w1", "ps", "-q", "--filter", "name=shop_api")

    def fetch(*words):
        result = hosts.lab.run("w1", "docker", *words[:-1], "wget", "-qO-", words[-1])
        return "reset" if "refused" in result.stderr else result.stdout.strip() or result.stderr

    bridge = ("network", "create", "--label", "overswarm.policy=enforce", "local")
    assert "only overlay networks" in hosts.refusal("m1", *bridge)
    assert "is not a client" in deploy("a b").stderr
    assert deploy("api").returncode == 0
    eventually(lambda: fetch("exec", api(), "http://db/"), "data")
    first = api()
    run = ("run", "--rm", "--network", "shop_net", "--label")
    assert fetch(*run, "role=tool", "busybox", "http://db/") == "data"
    assert fetch(*run, "role=other", "busybox", "http://db/") == "reset"
    assert "is not a port" in hosts.refusal(
        "w1", *run, "overswarm.allow=x from y", "busybox", "echo"
    )
    assert "of a service" in hosts.refusal("w1", *run, "overswarm.clients=none", "busybox", "echo")
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "plain")
    ruled = ("run", "--rm", "--network", "plain", "-l", "overswarm.allow=none", "busybox", "echo")
    engine = ("-H", f"unix://{hosts.lab.state.engine_socket('m1')}")
    for socket in ((), engine):
        assert "--policy enforce plain" in hosts.refusal("m1", *socket, *ruled)
    hosts.lab.run("m1", "swarm", "network", "update", "--policy", "audit", "plain")
    eventually(lambda: hosts.lab.run("m1", "docker", *ruled).returncode, 0)
    assert "cannot limit" in hosts.refusal("w1", *run, "overswarm.outbound=none", "busybox", "echo")
    hosts.docker(
        "m1", "run", "-d", "--init", "--name", "cache", "--network", "shop_net",
        "--label", "overswarm.allow=80 from shop_api", "busybox", "sh", "-c", page,
    )  # fmt: skip
    eventually(lambda: fetch("exec", first, "http://cache/"), "outside")

    deploy("nobody")
    eventually(lambda: fetch("exec", first, "http://db/"), "reset")
    assert fetch("exec", first, outside) == "outside"

    # The first outbound rule replaces the task, which never gets out. Later ones do not.
    deploy("api", '{overswarm.outbound: "none"}')
    eventually(lambda: api() not in {"", first} and "\n" not in api(), True)
    second = api()
    eventually(lambda: fetch("exec", second, outside), "reset")
    output = ("docker", "exec", second, "cat", "/first")
    eventually(lambda: "end" in hosts.lab.run("w1", *output).stdout, True)
    assert "outside" not in hosts.lab.run("w1", *output).stdout
    deploy("api", f'{{overswarm.outbound: "8099 to {node}"}}')
    eventually(lambda: fetch("exec", second, outside), "outside")
    assert fetch("exec", second, "http://db/") == "data"

    # Containers with our outbound interface must not reach others on Docker's gateway bridge.
    template = "{{range .Containers}}{{.IPv4Address}} {{end}}"
    bridged = hosts.docker("m1", "network", "inspect", "-f", template, "docker_gwbridge")
    assert len(bridged.split()) == 2
    for address in bridged.split():
        url = f"http://{address.partition('/')[0]}/"
        assert Cluster(hosts.lab).fetch("m1", "shop_net", url, timeout=1).returncode == 1
