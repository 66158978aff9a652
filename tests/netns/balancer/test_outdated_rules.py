"""Which firewall rules are reported as written for the routing mesh of earlier releases."""

import subprocess

import pytest

from agent.diagnostics import compat_rules
from agent.endpoints import Endpoint
from agent.gossip.records import EndpointRecord
from swarm.linux.netns import in_netns
from swarm.model import PortConfig

PORT = PortConfig(target_port=80, published_port=8080)
TASKS = [
    Endpoint(record=EndpointRecord(name="web", endpoint_ip=ip, ingress_ports=(PORT,)), local=False)
    for ip in ("10.0.0.5", "fd00::5")
]
DROP_TARGET = "-i eth0 -p tcp --dport 80 -j DROP"


def warnings(netns, *commands):
    with in_netns(netns):
        subprocess.run(["sh", "-ec", "\n".join(commands)], check=True)
        return [str(problem) for problem in compat_rules.find(TASKS)]


@pytest.mark.parametrize(
    ("rules", "effect", "remedy"),
    [
        ([DROP_TARGET], "open", "port 8080"),
        ([DROP_TARGET, "-s 192.0.2.9 -p tcp --dport 8080 -j DROP"], "open", "port 8080"),
        (["-d 10.0.0.0/24 -j REJECT"], "open", "the address 172.30.192.0"),
        (["-p tcp ! --dport 80 -j RETURN", "-j DROP"], "open", "port 8080"),
        (["-p tcp -m multiport --dports 80,443 -j RETURN", "-j DROP"], "closed", "port 8080"),
        (["-p tcp ! --dport 80 -j DROP"], "closed", "port 8080"),
        ([DROP_TARGET, "-i eth0 -p tcp --dport 8080 -j DROP"], "", ""),
        (["-d 10.0.0.0/8 -j DROP", "-d 172.16.0.0/12 -j DROP"], "", ""),  # as ufw-docker
        (["-p tcp ! --dport 8080 -j DROP"], "", ""),
        (["-p tcp --dport 80 -j ACCEPT"], "", ""),
        ([f"-o docker0 {DROP_TARGET}", "-p udp --dport 80 -j DROP"], "", ""),
        (["-p tcp -m conntrack --ctorigdstport 8080 -j DROP"], "", ""),
    ],
)
def test_rules_in_docker_user(netns, rules, effect, remedy):
    setup = ("-N DOCKER-USER", "-A FORWARD -j DOCKER-USER")
    options = (*setup, *(f"-A DOCKER-USER {rule}" for rule in rules))
    texts = warnings(netns, *(f"iptables-nft {line}" for line in options))
    expected = [f"{effect}: if the rule is meant for it, use {remedy}"] if effect else []
    assert [text.partition(" may be ")[2] for text in texts] == expected


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (f"ip6tables-nft -A FORWARD {DROP_TARGET}", "-j DROP' in chain FORWARD of ip6tables-nft"),
        (
            (
                "nft 'table inet t { chain c { type filter hook forward priority 0; "
                "tcp dport 80 drop; }; }'"
            ),
            "'tcp dport 80 drop' in chain c of table inet t",
        ),
    ],
)
def test_the_rule_is_named_in_other_firewalls(netns, command, name):
    (text,) = warnings(netns, command)
    assert name in text
