"""A deployment's warnings about ports, with real firewall rules."""

import json
import subprocess
from dataclasses import replace
from unittest.mock import Mock

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Network, Service
from swarm.model import Node
from swarmctl.cli.deploy import exposure, host_exposure
from swarmctl.cli.host_calls import call_host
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
REPLY = "iptables -A DOCKER-USER ! -d 203.0.113.0/24 -j DROP"
EGRESS = "iptables -A DOCKER-USER -i br-+ -j DROP"
NFT = "nft add table inet f; nft 'add chain inet f c { type filter hook forward priority 0; }'; nft"
LAN = "ip address add 192.168.17.5/24 dev eth0;"
POOL = ["--default-address-pool", "base=10.8.0.0/14,size=24"]
OWN_SUBNET = {"ipam": {"config": [{"subnet": "fd00::/64"}, {"subnet": "10.5.0.0/24"}]}}
LOST = "no longer matches it"


def call_as_json(host, name, **arguments):
    return json.loads(json.dumps(call_host(host, name, **json.loads(json.dumps(arguments)))))


def warnings(
    monkeypatch,
    *,
    rules="",
    engine=(),
    file=(),
    defaults=(),
    network=(),
    nodes=1,
    socket="",
    ipv6=False,
    is_deployed=False,
    **service,
):
    subprocess.run(["sh", "-ec", SETUP + rules], check=True)
    settings = replace(
        host_exposure.read_settings(""),
        engine=Options(engine, dict(file)),
        bridge_defaults=dict(defaults),
        forwards=False,
    )
    if not socket:
        monkeypatch.setattr(host_exposure, "read_settings", lambda _: settings)
    service = {"image": "db", "ports": [PORT], "networks": {"default": None}} | service
    default = {"name": "n", **dict(network)}
    config = {"name": "shop", "services": {"db": service}, "networks": {"default": default}}
    project = Project(config, "/shop")
    members = {f"n{number}": Node(id=f"n{number}") for number in range(nodes)}
    networks = {"ingress": Network(spec={"ingress": True, "ipv6_enabled": ipv6})}
    cluster = ClusterState(id="c", node_id="n0", nodes=members, networks=networks)
    stack = translate(project, cluster)
    stack.report.warnings.clear()
    if is_deployed:
        deployed = {name: Service(spec=item.spec) for name, item in stack.services.items()}
        cluster = replace(cluster, services=deployed)
    # As over SSH, the question and its answer must survive being JSON.
    monkeypatch.setattr(exposure, "call_host", call_as_json)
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
        # Replies
        ({"rules": f"{REPLY} -s 172.25.0.0/24"}, LOST),
        ({"rules": f"{REPLY} -s 10.5.0.0/24", "network": OWN_SUBNET}, LOST),
        ({"rules": f"{REPLY} -s 172.25.0.0/24", "network": OWN_SUBNET}, ""),
        ({"rules": f"{EGRESS} -d 10.5.0.0/24", "network": OWN_SUBNET}, ""),
        ({"rules": f"{REPLY} -s 172.16.0.0/12"}, ""),
        ({"rules": f"{REPLY} -s 172.16.0.0/12", "nodes": 2}, "other nodes"),
        ({"rules": f"{REPLY} -p tcp --sport 80"}, LOST),
        ({"rules": f"{REPLY} -p tcp --sport 81"}, ""),
        ({"rules": f"{REPLY} -i br-+".replace("DROP", "REJECT")}, LOST),
        ({"rules": f"{EGRESS} -m conntrack --ctdir REPLY"}, LOST),
        ({"rules": f"{EGRESS} -m conntrack --ctdir ORIGINAL"}, ""),
        ({"rules": f"{EGRESS} -m conntrack --ctstate NEW"}, ""),
        ({"rules": f"{EGRESS} -d 169.254.169.254", "nodes": 2}, ""),
        ({"rules": f"{EGRESS} -p tcp -m multiport --dports 25,51413", "nodes": 2}, ""),
        ({"rules": f"{EGRESS} -p tcp ! --dport 443"}, LOST),
        ({"rules": "iptables -t raw -A PREROUTING -s 172.25.0.0/24 -j DROP"}, LOST),
        (
            {"rules": f"{NFT} add rule inet f c ip saddr 172.25.0.0/24 ct direction reply reject"},
            LOST,
        ),
        ({"rules": f"{NFT} add rule inet f c ip saddr 172.25.0.0/24 ct state new drop"}, ""),
        (
            {
                "rules": "iptables -A OUTPUT -p tcp --sport 8080 -j DROP",
                "engine": ["--iptables=false"],
            },
            LOST,
        ),
        # Address pools
        ({"rules": f"{USER} -d 192.168.16.0/20"}, LOST),
        ({"rules": f"{REPLY} -s 192.168.0.0/16"}, LOST),
        ({"rules": f"{REPLY} -s 192.168.1.0/24"}, ""),
        ({"rules": f"{LAN} {USER} -d 192.168.16.0/20"}, ""),
        ({"rules": f"{LAN} {USER} -d 192.168.0.0/16"}, LOST),
        ({"rules": f"{USER} ! -d 172.16.0.0/12"}, ""),
        ({"rules": f"ip address add 172.20.9.7/24 dev eth0; {USER} -d 172.20.0.0/16"}, ""),
        ({"rules": f"ip address add 172.20.0.1/16 dev eth0; {USER} -d 172.20.0.0/16"}, LOST),
        ({"rules": f"ip address add 172.20.9.7/12 dev eth0; {USER} --dport 80"}, LOST),
        ({"rules": f"{REPLY} -s 10.9.7.0/24", "engine": POOL}, LOST),
        ({"rules": f"{REPLY} -s 172.25.0.0/24", "engine": POOL}, ""),
        (
            {
                "rules": f"{USER} -d 10.9.7.0/24",
                "file": {"default-address-pools": [{"base": "10.9.0.0/16", "size": 24}]},
            },
            LOST,
        ),
        (
            {
                "rules": f"{USER} -d 10.7.0.0/24",
                "engine": ["--bip=10.7.0.1/24"],
                "network_mode": "bridge",
                "networks": {},
            },
            LOST,
        ),
    ],
)
def test_a_port_that_becomes_more_open_gets_a_warning(own_ports, monkeypatch, case, text):
    found = warnings(monkeypatch, **case)
    assert [text in warning for warning in found] == [True] * bool(text), found


@pytest.mark.parametrize(
    ("uid", "is_deployed", "is_asked"), [(0, True, True), (1000, False, True), (1000, True, False)]
)
def test_only_root_has_a_deployed_port_judged_again(
    own_ports, monkeypatch, uid, is_deployed, is_asked
):
    monkeypatch.setattr(exposure, "os", Mock(geteuid=lambda: uid))
    assert bool(warnings(monkeypatch, defaults=LOOPBACK, is_deployed=is_deployed)) == is_asked


@pytest.mark.parametrize(("uid", "has_cause"), [(0, True), (1000, False)])
def test_only_root_is_told_why_the_host_cannot_be_read(own_ports, monkeypatch, uid, has_cause):
    monkeypatch.setattr(exposure, "os", Mock(geteuid=lambda: uid))
    (warning,) = warnings(monkeypatch, socket="/missing")
    assert warning.endswith(")") == has_cause


def test_a_range_is_searched_once_for_each_kind_of_port_and_summarised(own_ports, monkeypatch):
    search = Mock(wraps=host_exposure.lost_rule)
    monkeypatch.setattr(host_exposure, "lost_rule", search)
    ports = [{"target": 1000 + n, "published": str(2000 + n)} for n in range(100)]
    *single, rest = warnings(monkeypatch, rules=f"{USER} --dport 1050:1099", ports=ports)
    assert (len(single), search.call_count) == (exposure.MAX_WARNINGS, 2)
    assert "port 2050/tcp" in single[0]
    assert "30 more" in rest
