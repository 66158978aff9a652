"""Firewalls that admit the data path's port only inside IPsec are recognised."""

import subprocess

import pytest

from agent.dataplane.drivers.hardened_port import find_rule
from swarm.linux.netns import in_new_netns

pytestmark = pytest.mark.netns

PORT = "-I INPUT -p udp --dport 4789"
POLICY = f"{PORT} -m policy --dir in --pol"
NFT = "nft 'table inet site {{ chain c {{ type filter hook input priority 0; {}; }}; }}'".format


@pytest.mark.parametrize(
    ("script", "version", "is_hardened"),
    [
        ("true", 4, False),
        (f"iptables-nft {POLICY} none -j DROP", 4, True),
        (f"iptables-legacy {POLICY} none -j DROP", 4, True),
        (f"ip6tables-nft {POLICY} none -j REJECT", 6, True),
        (f"ip6tables-nft {POLICY} none -j REJECT", 4, False),
        (f"iptables-nft {POLICY} ipsec -j ACCEPT", 4, True),
        (f"iptables-nft {POLICY} ipsec -j ACCEPT; iptables-nft {PORT} -j ACCEPT", 4, False),
        (NFT("udp dport { 53, 4789 } meta ipsec missing drop"), 4, True),
        (NFT("udp dport 47890 meta ipsec missing drop"), 4, False),
        (NFT("udp dport 4789 @th,96,24 4097 meta ipsec missing drop"), 4, False),
    ],
)
def test_rules(script, version, is_hardened):
    with in_new_netns():
        subprocess.run(["sh", "-ec", script], check=True)
        assert bool(find_rule(4789, version)) is is_hardened
