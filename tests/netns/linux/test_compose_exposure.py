"""A deployment's warnings about ports, with real firewall rules."""

import subprocess
from dataclasses import replace
from unittest.mock import Mock

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Network
from swarm.model import Node
from swarmctl.cli.deploy import exposure
from swarmctl.deploy.model import ClusterState, Project
from swarmctl.deploy.translate import translate
from swarmctl.migrate.options import Options

BRIDGE = "com.docker.network.bridge."
LOOPBACK = {f"{BRIDGE}host_binding_ipv4": "127.0.0.1"}
PORT = {"target": 80, "published": "8080"}
SETUP = """
ip tuntap add eth0 mode tun; ip address add 192.0.2.1/24 dev eth0
iptables -P FORWARD DROP
for chain in DOCKER-USER DOCKER; do iptables -N $chain; iptables -A FORWARD -j $chain; done
iptables -A DOCKER -o br-+ -j DROP
"""
USER = "iptables -A DOCKER-USER -i eth0 ! -s 203.0.113.0/24 -p tcp -j DROP"
LOST = "no longer matches it"


def warnings(
    monkeypatch, *, rules="", engine=(), defaults=(), nodes=1, socket="", ipv6=False, **service
):
    subprocess.run(["sh", "-ec", SETUP + rules], check=True)
    settings = replace(
        exposure.read_settings(""),
        engine=Options(engine, {}),
        bridge_defaults=dict(defaults),
        forwards=False,
    )
    if not socket:
        monkeypatch.setattr(exposure, "read_settings", lambda _: settings)
    service = {"image": "db", "ports": [PORT], "networks": {"default": None}} | service
    config = {"name": "shop", "services": {"db": service}, "networks": {"default": {"name": "n"}}}
    project = Project(config, "/shop")
    members = {f"n{number}": Node(id=f"n{number}") for number in range(nodes)}
    networks = {"ingress": Network(spec={"ingress": True, "ipv6_enabled": ipv6})}
    cluster = ClusterState(id="c", node_id="n0", nodes=members, networks=networks)
    stack = translate(project, cluster)
    stack.report.warnings.clear()
    exposure.warn_of_exposure(project, stack, cluster, socket)
    return stack.report.warnings


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ({"nodes": 2, "ipv6": True}, ""),
        ({"engine": ["--userland-proxy=false"]}, ""),
        ({"engine": ["--userland-proxy=false"], "ipv6": True}, "IPv6 clients"),
        ({"socket": "/missing"}, "as root"),
        ({"defaults": LOOPBACK}, 'overswarm.publish.8080/tcp: "127.0.0.1"'),
        ({"defaults": LOOPBACK, "ports": [PORT | {"host_ip": "0.0.0.0"}]}, ""),
        ({"defaults": {f"{BRIDGE}gateway_mode_ipv4": "routed"}}, "routed"),
        ({"engine": ["--ip=127.0.0.1"]}, ""),
        ({"engine": ["--ip=127.0.0.1"], "network_mode": "bridge", "networks": {}}, "setting ip "),
        ({"engine": ["--ip-forward=false"]}, "ip-forward"),
        ({"engine": ["--iptables=false", "--userland-proxy=false"]}, "userland-proxy"),
        ({"engine": ["--iptables=false"]}, ""),
        ({"engine": ["--iptables=false"], "rules": "iptables -P INPUT DROP"}, LOST),
        ({"rules": "iptables -P INPUT DROP"}, ""),
        ({"rules": f"{USER} --dport 80"}, LOST),
        ({"rules": f"{USER} --dport 80; {USER} --dport 8080"}, ""),
        ({"rules": f"{USER} --dport 80", "ports": [PORT | {"mode": "host"}]}, ""),
        ({"rules": f"{USER} --dport 80", "ports": [PORT | {"host_ip": "127.0.0.1"}]}, ""),
        ({"rules": f"{USER} --dport 80", "deploy": {"labels": {"overswarm.clients": "any"}}}, ""),
        ({"rules": f"{USER} -o br-+"}, LOST),
        ({"rules": f"{USER} -d 172.19.0.0/16"}, LOST),
        ({"rules": f"{USER} -d 172.16.0.0/12"}, ""),
        ({"rules": f"{USER} -m conntrack --ctorigdstport 8080"}, ""),
        ({"rules": USER, "nodes": 2}, "other nodes"),
    ],
)
def test_a_port_that_becomes_more_open_gets_a_warning(own_ports, monkeypatch, case, text):
    found = warnings(monkeypatch, **case)
    assert [text in warning for warning in found] == [True] * bool(text), found


def test_a_range_is_searched_once_for_each_kind_of_port_and_summarised(own_ports, monkeypatch):
    search = Mock(wraps=exposure.lost_rule)
    monkeypatch.setattr(exposure, "lost_rule", search)
    ports = [{"target": 1000 + n, "published": str(2000 + n)} for n in range(100)]
    *single, rest = warnings(monkeypatch, rules=f"{USER} --dport 1050:1099", ports=ports)
    assert (len(single), search.call_count) == (exposure.MAX_WARNINGS, 2)
    assert "port 2050/tcp" in single[0]
    assert "30 more" in rest
