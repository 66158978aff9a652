"""The nftables tables of the data plane."""

from __future__ import annotations

import ipaddress

from agent.dataplane import OverlayNetwork, OverlaySubnet
from agent.dataplane.plan import firewall, ipsec_rules, multicast

SUBNET = OverlaySubnet(
    cidr=ipaddress.ip_network("10.0.0.0/24"), gateway=ipaddress.ip_address("10.0.0.1"), vni=4097
)
NETWORK = OverlayNetwork(id="n" * 25, name="n", subnets=(SUBNET,))
TABLES = [
    *firewall.router_tables(["vx-001000", "vx-001001"]),
    *ipsec_rules.ipsec_tables(4789, (2, "eth0")),
    firewall.outbound_table(4789),
    firewall.closed_table([4, 6]),
    *(multicast._table(NETWORK, version) for version in (4, 6)),
]


def test_the_previous_release_recognises_the_tables() -> None:
    """These are the digests of 0.2.0.

    With any other, an upgrade and the way back replace that table.
    """
    digests = [
        "780d2daafbe2c9ec",  # but for this one, which now admits errors about the MTU
        "6666c0a97b704632",
        "0017ae5392737c79",
        "be4165351a178486",  # and these two, which have changed again since 0.7.0
        "56d1c0b8f619f3c6",
        "a239afcdd17f6991",
        "c937544686dabad6",  # and this one, which now matches our interfaces by their group
        "cae0a7041ecda8bf",
        "e7fa3479a1c72c1d",
    ]
    found = [list(table.definition.chains)[-1] for table in TABLES]
    assert found == [f"layout-{digest}" for digest in digests]


def test_a_table_is_replaced_in_one_transaction() -> None:
    """Deleting it fails if it does not exist, so it is added first."""
    for table in TABLES:
        name = f"table {table.family} {table.name}"
        lines = [line for line in firewall.command(table, put=True).splitlines() if name in line]
        assert lines == [f"add {name}", f"delete {name}", f"add {name}"]
