"""A deployment's refusal of private ports, with real firewall rules."""

import json
import subprocess
from dataclasses import replace
from unittest.mock import Mock

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Network, Service
from swarm.errors import NotFoundError, UnavailableError
from swarm.model import Node
from swarmctl.cli.deploy import exposure
from swarmctl.deploy.model import ClusterState, Project
from swarmctl.deploy.translate import translate
from swarmctl.exposure import judge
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
LATER = "join later"
BAN = "iptables -A DOCKER-USER -s 198.51.100.7 -j DROP"
FAIL2BAN = """
iptables -N f2b-web; iptables -A f2b-web -s 198.51.100.7 -j REJECT; iptables -A f2b-web -j RETURN
iptables -I DOCKER-USER -p tcp -m multiport --dports 80,443 -j f2b-web
nft add table inet f2b-table
nft 'add chain inet f2b-table c { type filter hook forward priority -1; }'
nft add rule inet f2b-table c tcp dport 80 ip saddr 198.51.100.8 reject
"""
UFW = """
iptables -P INPUT DROP; iptables -N ufw-user-forward; iptables -N ufw-reject-forward
iptables -A ufw-reject-forward -j REJECT; iptables -A FORWARD -j ufw-reject-forward
"""
ALLOW = "iptables -A ufw-user-forward -p tcp -j ACCEPT --dport"
TO_PORT = "iptables -A DOCKER-USER -p tcp -m conntrack --ctorigdstport 8080"
ETH1 = "ip tuntap add eth1 mode tun; ip address add 10.1.0.5/24 dev eth1;"


def ufw_docker(subnets="10.0.0.0/8,172.16.0.0/12,192.168.0.0/16"):
    return f"""{UFW}
        iptables -A DOCKER-USER -j ufw-user-forward
        iptables -A DOCKER-USER -m conntrack --ctstate INVALID -j DROP
        iptables -A DOCKER-USER -s {subnets} -j RETURN
        iptables -A DOCKER-USER -d {subnets} -m conntrack --ctstate NEW -j DROP
    """


def on(address):
    return [PORT | {"host_ip": address}]


def labelled(key, value):
    return {"labels": {f"overswarm.{key}": value}}


def ask_judge(method, target, body):
    """Answer as the daemon does, but in this process, in which the engine's settings are known."""
    assert (method, target) == ("POST", "/exposure")
    ports = json.loads(json.dumps(body["ports"]))
    return {"verdicts": judge.judge_ports(engine_socket="", ports=ports, has_ipv6=body["has_ipv6"])}


def refusals(
    monkeypatch,
    *,
    rules="",
    engine=(),
    file=(),
    defaults=(),
    network=(),
    nodes=1,
    answer=ask_judge,
    ipv6=False,
    is_deployed=False,
    earlier=(),
    **service,
):
    subprocess.run(["sh", "-ec", SETUP + rules], check=True)
    settings = replace(
        judge.read_settings(""),
        engine=Options(engine, dict(file)),
        bridge_defaults=dict(defaults),
        forwards=False,
    )
    monkeypatch.setattr(judge, "read_settings", lambda _: settings)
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
        before = config | {"services": {"db": service | dict(earlier)}}
        old = translate(Project(before, "/shop"), cluster)
        deployed = {name: Service(spec=item.spec) for name, item in old.services.items()}
        cluster = replace(cluster, services=deployed)
    monkeypatch.setattr(exposure, "Api", lambda _: Mock(call=answer))
    exposure.check_exposure(project, stack, cluster)
    assert not stack.report.warnings
    return stack.report.errors


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ({"nodes": 2, "ipv6": True}, ""),
        ({"engine": ["--userland-proxy=false"]}, ""),
        ({"engine": ["--userland-proxy=false"], "ipv6": True}, "IPv6 clients"),
        ({"answer": Mock(side_effect=UnavailableError("no nft"))}, "(no nft): add overswarm.cl"),
        ({"answer": Mock(side_effect=NotFoundError("page not found"))}, "daemon is older"),
        ({"answer": None, "deploy": labelled("clients.8080/tcp", "any")}, ""),
        ({"answer": None, "is_deployed": True}, ""),
        (
            {"rules": USER, "is_deployed": True, "earlier": {"ports": on("127.0.0.1")}},
            "DOCKER-USER",
        ),
        ({"defaults": LOOPBACK, "deploy": labelled("publish.8080/tcp", "127.0.0.1")}, ""),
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
        ({"rules": f"{USER} --dport 80; {USER} --dport 8080"}, LATER),
        ({"rules": f"{USER} --dport 80", "ports": [PORT | {"mode": "host"}]}, LATER),
        ({"rules": f"{USER} --dport 80", "ports": [PORT | {"host_ip": "127.0.0.1"}]}, ""),
        ({"rules": f"{USER} --dport 80", "deploy": {"labels": {"overswarm.clients": "any"}}}, ""),
        ({"rules": f"{USER} -o br-+"}, LOST),
        ({"rules": f"{USER} -d 172.19.0.0/16"}, LOST),
        ({"rules": f"{USER} -d 172.16.0.0/12"}, LATER),
        ({"rules": f"{USER} -m conntrack --ctorigdstport 8080"}, LATER),
        ({"rules": USER, "nodes": 2}, "other nodes"),
        # Addresses
        ({"rules": f"{USER} --dport 80", "ports": on("192.0.2.1")}, LOST),
        ({"rules": f"{ETH1} {USER} --dport 80", "ports": on("10.1.0.5")}, ""),
        ({"rules": USER, "ports": on("192.0.2.1")}, ""),
        ({"rules": USER, "ports": on("0.0.0.0")}, LATER),
        ({"engine": ["--ip-forward=false"], "ports": on("10.1.0.5")}, ""),
        # Rules that leave a port public
        ({"rules": BAN, "nodes": 2}, ""),
        ({"rules": BAN.replace(".7", ".0/24")}, ""),
        ({"rules": f"{TO_PORT} -s 198.51.100.7 -j DROP"}, ""),
        ({"rules": f"{TO_PORT} -s 198.51.100.0/24 -j DROP"}, LATER),
        ({"rules": f"{TO_PORT} -m mark --mark 1 -j DROP"}, ""),
        ({"rules": f"{TO_PORT} -m mark ! --mark 1 -j DROP"}, LATER),
        ({"rules": f"{TO_PORT} -m mark --mark 1 -j RETURN; {TO_PORT} -j DROP"}, LATER),
        ({"rules": f"{TO_PORT} -m limit --limit 9/s -j RETURN; {TO_PORT} -j DROP"}, ""),
        ({"rules": f"{NFT} add rule inet f c limit rate over 9/second drop"}, ""),
        ({"rules": f"{NFT} add rule inet f c meta mark != 1 drop"}, LATER),
        ({"rules": FAIL2BAN, "nodes": 2, "ipv6": True}, ""),
        ({"rules": f"{FAIL2BAN} {USER} --dport 80"}, LOST),
        # ufw
        ({"rules": UFW, "nodes": 2}, ""),
        ({"rules": ufw_docker()}, LATER),
        ({"rules": f"{ufw_docker()} {ALLOW} 80", "nodes": 2}, ""),
        ({"rules": f"{ufw_docker()} {ALLOW} 80 -s 203.0.113.0/24"}, LATER),
        ({"rules": ufw_docker("172.17.0.0/16,172.18.0.0/16")}, LOST),
        ({"rules": f"{ufw_docker('172.17.0.0/16,172.18.0.0/16')} {ALLOW} 80"}, ""),
        # Replies
        ({"rules": f"{REPLY} -s 172.25.0.0/24"}, LOST),
        ({"rules": f"{REPLY} -s 10.5.0.0/24", "network": OWN_SUBNET}, LOST),
        ({"rules": f"{REPLY} -s 172.25.0.0/24", "network": OWN_SUBNET}, ""),
        ({"rules": f"{EGRESS} -d 10.5.0.0/24", "network": OWN_SUBNET}, ""),
        ({"rules": f"{REPLY} -s 172.16.0.0/12"}, LATER),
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
def test_a_port_that_would_become_more_open_is_refused(own_ports, monkeypatch, case, text):
    found = refusals(monkeypatch, **case)
    assert [text in refusal for refusal in found] == [True] * bool(text), found


def test_a_range_is_searched_once_for_each_kind_of_port_and_summarised(own_ports, monkeypatch):
    search = Mock(wraps=judge.lost_rule)
    monkeypatch.setattr(judge, "lost_rule", search)
    ports = [{"target": 1000 + n, "published": str(2000 + n)} for n in range(100)]
    *single, rest = refusals(monkeypatch, rules=f"{USER} --dport 1050:1099", ports=ports)
    assert (len(single), search.call_count) == (exposure.MAX_REFUSALS, 2)
    assert "port 2050/tcp" in single[0]
    assert "30 more" in rest
