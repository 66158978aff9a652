"""Which traffic a migration drops while containers are off their encrypted networks."""

from swarmctl.migrate.leak_guard import _rules


def overlay(subnet, options, *containers):
    return {
        "Driver": "overlay",
        "Options": options,
        "IPAM": {"Config": [{"Subnet": subnet}]},
        "Containers": dict.fromkeys(containers),
    }


def test_only_the_containers_of_an_encrypted_network_lose_its_subnet():
    endpoints = {
        name: {"IPv4Address": f"172.18.0.{number}/16", "IPv6Address": f"fd00::{number}/64"}
        for number, name in enumerate(("ingress-sbox", "web", "db"), start=2)
    }
    networks = [
        {"Driver": "bridge", "Containers": endpoints},
        overlay("10.0.0.0/24", {"encrypted": ""}, "ingress-sbox", "web"),
        overlay("fd01::/64", {"encrypted": ""}, "web"),
        overlay("10.0.1.0/24", {}, "web", "db"),
    ]
    assert list(_rules(networks)) == [
        "ip saddr 172.18.0.3 ip daddr 10.0.0.0/24 drop",
        "ip6 saddr fd00::3 ip6 daddr fd01::/64 drop",
    ]
