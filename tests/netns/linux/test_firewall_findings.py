"""What ``swarm doctor`` and ``swarm migrate check`` say about real firewall rules."""

from __future__ import annotations

import re
import subprocess

import pytest

from agent.dataplane import names
from agent.dataplane.drivers.iptables import isolation_text
from swarm.linux.firewall import ACCEPT, DROP
from swarm.linux.firewall_reader import read_filters
from swarm.linux.iptables import ISOLATION_STAGE_2
from swarmctl.diagnose.local import firewall, firewall_changes, firewall_connections
from swarmctl.diagnose.local.host import PORTS

DOCKER = """
iptables -P FORWARD DROP
for chain in DOCKER-USER DOCKER-FORWARD; do iptables -N $chain; iptables -A FORWARD -j $chain; done
iptables -A DOCKER-FORWARD -o docker_gwbridge -j ACCEPT
iptables -N REFUSE; iptables -A REFUSE -m limit -j LOG; iptables -A REFUSE -j REJECT
"""


def sh(script):
    return subprocess.check_output(["sh", "-ec", script], text=True)


@pytest.fixture(autouse=True)
def host(own_ports):
    sh("""
        ip link add eth0 up type veth peer name docker_gwbridge; ip link set docker_gwbridge up
        ip address add 192.0.2.1/24 dev eth0; ip address add 172.19.0.1/16 dev docker_gwbridge
    """)


def iptables(*rules, backend="nft"):
    script = DOCKER + "\n".join(f"iptables -A {rule}" for rule in rules)
    return script.replace("iptables", f"iptables-{backend} -w")


def nft(rules, hook="forward"):
    return f"""nft 'table inet mine {{
        set bridges {{ type ifname; elements = {{ docker0, docker_gwbridge }}; }}
        set ports {{ type inet_service; elements = {{ 2377, 7946 }}; }}
        chain web {{ tcp dport 443 accept; }}
        chain base {{
            type filter hook {hook} priority 0; policy drop
            ct state vmap {{ established: accept, invalid: drop }}
            {rules}
        }}
    }}'"""


def findings(ports=()):
    return [check for check in firewall.check_firewall(ports) if check.status != "ok"]


def test_the_agents_isolation_rule_does_not_hide_a_drop_before_it():
    sh(iptables("FORWARD -i eth0 -j REFUSE"))
    before = findings()
    assert any("bypasses it in Docker Swarm" in str(finding) for finding in before)
    sh(f"iptables-nft -N {ISOLATION_STAGE_2}; iptables-nft -A FORWARD {isolation_text('-i gw+')}")
    assert findings() == before


def test_the_names_are_the_agents():
    assert f"{names.OUTBOUND_PREFIX}*" == firewall_changes.OUTBOUND_DEVICES


@pytest.mark.parametrize(
    "rules",
    [
        "",
        iptables("FORWARD -j REFUSE"),
        iptables("FORWARD -i virbr0 -j REJECT", "FORWARD -m state --state INVALID -j DROP"),
        iptables("DOCKER-USER -i eth0 -p tcp --dport 8080 -j DROP"),
        iptables("DOCKER-USER -s 172.16.0.0/12 -j RETURN", "DOCKER-USER -d 172.16.0.0/12 -j DROP"),
        iptables("DOCKER-USER -i docker_gwbridge -d 10.0.0.0/8 -j DROP"),
        iptables("DOCKER-USER -o ovmesh0 -p tcp --dport 5432 -j DROP"),
        iptables("DOCKER-USER -p udp -m comment --comment 'not -o docker_gwbridge' -j DROP"),
        "iptables-nft -N COUNT; iptables-nft -A COUNT -j LOG"
        + iptables("DOCKER-USER -o docker_gwbridge -j COUNT"),
        iptables("DOCKER-USER -p tcp --dport 25 -j DROP", "DOCKER-USER ! -o docker+ -j RETURN"),
        nft("oifname @bridges accept; ct status dnat accept"),
        nft("iifname eth0 goto web"),
        nft("ip6 daddr != 2001:db8::/32 drop; reject with icmpv6 no-route; accept"),
        nft("meta mark 1 accept; tcp dport 80 accept"),
        nft("").replace("mine {", "mine { flags dormant;"),
        iptables("DOCKER-USER -p tcp ! --syn -m state --state NEW -j DROP"),
        iptables("DOCKER-USER -m comment --comment 'x\n-A FORWARD -i eth0 -j DROP'"),
        (
            "nft add table netdev t;"
            " nft 'chain netdev t c { type filter hook ingress device lo priority 0; "
            "policy drop; }'"
        ),
    ],
    ids=lambda rules: str(len(rules)),
)
def test_rules_that_keep_their_meaning(rules):
    sh(rules)
    assert findings() == []


CURABLE = {
    "bridge": (
        iptables("DOCKER-USER -o docker+ -p tcp --dport 5432 -j REFUSE"),
        "may be open",
        "-I DOCKER-USER 1 -o ovmesh0 -p tcp -m tcp --dport 5432 -j REFUSE",
    ),
    "subnet": (
        iptables("DOCKER-USER ! -s 10.0.0.0/8 -d 172.19.0.0/16 -j DROP", backend="legacy"),
        "may be open",
        "iptables-legacy -I DOCKER-USER 1 '!' -s 10.0.0.0/8 -d 172.30.192.0 -j DROP",
    ),
    "comment": (
        iptables("""DOCKER-USER -o docker+ -m comment --comment "it's \\"x; false" -j DROP"""),
        "may be open",
        "-o ovmesh0",
    ),
    "exception": (
        iptables("DOCKER-USER -o docker_gwbridge -p tcp -j RETURN", "DOCKER-USER -i eth0 -j DROP"),
        "may be cut off",
        "-o ovmesh0 -p tcp -j RETURN",
    ),
    "appended": (iptables("FORWARD -i eth0 -j REFUSE"), "drops traffic", "-I FORWARD 3 -o ovmesh0"),
    "set": (
        nft("oifname @bridges tcp dport 80 accept"),
        "may be cut off",
        '"gw*" tcp dport 80 accept',
    ),
    "jump": (nft('oifname "docker*" jump web'), "only Docker", '"gw*" jump web'),
    "policy": (nft(""), "closes all ports", "add rule inet mine base"),
    "icmp": (nft("ip protocol icmp accept"), "closes all ports", "add rule"),
    "ipv6": (nft("meta nfproto ipv6 accept; ip6 saddr != ::1 accept"), "closes all", "add rule"),
    "udp": (nft("udp dport 53 accept"), "closes all TCP ports", "add rule"),
    "loopback": (nft("ip saddr 127.0.0.0/8 accept"), "closes all ports", "add rule"),
    "shadowed": (nft("tcp dport 443 drop; jump web"), "closes all ports", "add rule"),
    "reject": (nft("counter reject"), "closes all ports", "insert rule inet mine base position"),
}


@pytest.mark.parametrize(("rules", "text", "fix"), CURABLE.values(), ids=CURABLE)
def test_a_rule_is_named_with_the_command_that_cures_it(rules, text, fix):
    sh(rules)
    (finding,) = findings()
    assert text in finding.text
    assert finding.opens_ports == (text == "may be open")
    assert fix in finding.fix
    assert not re.search(r"{[^}]*\*", finding.fix), "nftables 1.0.2 has no wildcards in sets"
    sh(finding.fix.partition(": ")[2])
    assert findings() == []


def test_a_drop_that_only_dockers_mesh_reaches_opens_ports_until_it_is_repeated():
    drop = "-i eth0 -p tcp --dport 5432 -j DROP"
    sh(iptables("DOCKER-USER ! -o docker_gwbridge -j RETURN", f"DOCKER-USER {drop}"))
    (finding,) = findings()
    assert finding.opens_ports
    assert "for the interface ovmesh0" in finding.fix
    sh(f"iptables-nft -I DOCKER-USER -o ovmesh0 {drop}")
    assert findings() == []


@pytest.mark.parametrize(
    "rules",
    [
        iptables("DOCKER-USER -i eth0 ! -o docker_gwbridge -j DROP"),
        nft("oifname vmap { docker_gwbridge: accept }"),
    ],
    ids=["negation", "map"],
)
def test_a_rule_that_must_be_edited_is_named(rules):
    sh(rules)
    (finding,) = findings()
    assert "docker_gwbridge" in finding.text
    assert "the interface ovmesh0" in finding.fix


@pytest.mark.parametrize(
    "rules",
    [
        nft("iif lo accept; ip saddr 192.0.2.0/24 tcp dport @ports accept", "input"),
        iptables("INPUT -p tcp --dport 2000:8000 -j ACCEPT", "INPUT -j REFUSE", backend="legacy"),
        iptables("INPUT -p udp -m multiport --dports 4789,7946 -j DROP"),
    ],
    ids=["set", "range", "drop"],
)
def test_closed_ports_of_the_daemon(rules):
    sh(rules)
    (finding,) = findings(PORTS)
    assert finding.text == "the firewall admits nobody to UDP 7946, UDP 4789"


def test_reading_creates_no_table():
    findings()
    assert sh("nft list tables; cat /proc/net/ip_tables_names") == ""


@pytest.mark.parametrize("uplink", ["br-lan", "gw0", "docker-lan", "cnic0", "veth0"])
def test_uplink_whose_name_resembles_a_container_interface(uplink):
    sh(f"ip link set eth0 down; ip link set eth0 name {uplink} up")
    sh(nft(f"iifname {uplink} accept", "input"))
    assert findings(PORTS) == []
    sh("nft flush ruleset;" + nft(""))
    (finding,) = findings()
    assert "closes all ports" in finding.text


@pytest.mark.parametrize(
    ("rules", "culprit"),
    [
        (nft("meta mark 1 accept"), "meta mark"),
        (nft("meta nfproto ipv6 reject with tcp reset; accept"), "tcp reset"),
        (nft("limit rate 1/hour accept"), "limit rate"),
        (nft("ether saddr 02:00:00:00:00:01 accept", "input"), "ether saddr"),
        (iptables("DOCKER-USER -m mark ! --mark 1 -j DROP"), "--mark"),
        ("ip address flush dev eth0;" + nft("iifname eth1 accept"), "eth1"),
    ],
    ids=["mark", "reset", "limit", "mac", "iptables", "no-uplink"],
)
def test_rule_that_cannot_be_evaluated_is_reported_as_unknown(rules, culprit):
    sh(rules)
    (finding,) = findings(PORTS)
    assert finding.status == "unknown"
    assert culprit in finding.text


def test_table_whose_program_is_missing_is_reported_as_unknown(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    sh("iptables-legacy -w -L")
    assert findings(PORTS) == []
    sh("iptables-legacy -w -P FORWARD DROP")
    (finding,) = findings(PORTS)
    assert finding.status == "unknown"
    assert "iptables-legacy is missing" in finding.text


def test_search_that_exceeds_its_limit_is_reported_as_unknown(monkeypatch):
    monkeypatch.setattr(firewall_connections, "MAX_STEPS", 1)
    sh(nft("jump web"))
    (finding,) = findings()
    assert finding.status == "unknown"
    assert "too many" in finding.text


@pytest.mark.parametrize(
    "rules",
    [
        nft("ip saddr 198.51.100.7 drop; iifname eth0 drop"),
        iptables("DOCKER-USER -i eth0 -j DROP"),
        iptables("DOCKER-USER -o eth0 -j DROP"),
        "iptables-nft -t raw -A PREROUTING -i eth0 -j DROP",
    ],
    ids=["nftables", "requests", "replies", "raw"],
)
def test_explicit_drop_is_named_instead_of_bypassed(rules):
    sh(rules)
    (finding,) = findings()
    assert finding.fix.startswith("unless that is intended, change the rule")
    assert "eth0" in finding.fix


def test_remedy_keeps_a_ban_in_effect():
    sh(nft("ip saddr 198.51.100.7 drop"))
    (finding,) = findings()
    sh(finding.fix.partition(": ")[2])
    (table,) = read_filters()
    packet = {"oifname": "ovmesh0", "state": "new"}
    assert table.verdict(packet | {"saddr": "198.51.100.7"}) == DROP
    assert table.verdict(packet | {"saddr": "198.51.100.8"}) == ACCEPT


def test_chains_that_accept_different_ports_close_the_mesh_together():
    sh(nft("tcp dport 80 accept") + ";" + nft("jump web").replace("mine", "other"))
    (finding,) = findings()
    assert "together close" in finding.text
