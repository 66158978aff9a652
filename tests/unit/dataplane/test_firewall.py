"""The nftables tables of the data plane."""

from __future__ import annotations

import ipaddress
from collections import Counter

from agent.balancer.rules import PUBLISHED_PORTS
from agent.dataplane import OverlayNetwork, OverlaySubnet
from agent.dataplane.plan import (
    firewall,
    ipsec_rules,
    liveness_rules,
    multicast,
    timeouts,
    tunnel_rules,
)

SUBNET = OverlaySubnet(
    cidr=ipaddress.ip_network("10.0.0.0/24"), gateway=ipaddress.ip_address("10.0.0.1"), vni=4097
)
NETWORK = OverlayNetwork(id="n" * 25, name="n", subnets=(SUBNET,))
TABLES = [
    *firewall.router_tables(["vx-001000", "vx-001001"]),
    firewall.outbound_table(4789),
    firewall.closed_table([4, 6]),
    *(multicast._table(NETWORK, version) for version in (4, 6)),
]


def test_the_previous_release_recognises_the_tables() -> None:
    """With any other digest, an upgrade and the way back replace that table."""
    digests = [
        "780d2daafbe2c9ec",
        "6666c0a97b704632",
        "0017ae5392737c79",
        "30e0fa8812aa2384",
        "1e13f54e6142ee55",
        "cae0a7041ecda8bf",
        "e7fa3479a1c72c1d",
    ]
    found = [list(table.definition.chains)[-1] for table in TABLES]
    assert found == [f"layout-{digest}" for digest in digests]


def test_a_tunnel_packet_passes_few_filter_chains_on_the_host(settings) -> None:
    """Each one costs every uncached segment time; see "The host's chains" in dataplane.md."""
    planned = (
        tunnel_rules.table(4789, 4, [4097]),
        *ipsec_rules.host_tables(ipsec_rules.Wiring(settings=settings, link=9)),
        firewall.outbound_table(4789),
        firewall.closed_table([4, 6]),
    )
    tables = [table.definition for table in planned]
    tables += [liveness_rules.table(4789, 4), timeouts.host_table(udp_policy=True)]
    tables.append(PUBLISHED_PORTS.table)
    chains = (chain for table in tables for chain in table.chains.values() if chain.hook)
    hooks = Counter(chain.hook.split()[0] for chain in chains if chain.type != "nat")
    del hooks["forward"]
    assert hooks == {"prerouting": 4, "input": 4, "output": 3, "postrouting": 1, "ingress": 1}


def test_a_table_is_replaced_in_one_transaction() -> None:
    """Deleting it fails if it does not exist, so it is added first."""
    for table in TABLES:
        name = f"table {table.family} {table.name}"
        lines = [line for line in firewall.command(table, put=True).splitlines() if name in line]
        assert lines == [f"add {name}", f"delete {name}", f"add {name}"]
