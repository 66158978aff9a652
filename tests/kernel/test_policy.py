"""The tables of network policies under a distribution's kernel."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from support.namespaces import packets

from agent.endpoints import NetworkMember
from agent.gossip.records import Owner
from agent.nft.table import replace_commands
from agent.policy import outbound
from agent.policy.directory import Description
from agent.policy.network import NetworkTable
from swarm.settings.policy import Mode, parse_allow, parse_outbound


@pytest.mark.usefixtures("ordinary_path")
def test_rules_allow_and_refuse(nodes, tmp_path):
    places = {"api": (nodes.one, 2), "db": (nodes.two, 3)}
    api, db = (nodes.box(n, f"10.0.1.{i}/24", f"fd00:1::{i}/64") for n, i in places.values())
    rules = {"db": parse_allow("7777, icmp from container:api, 10.8.0.0/24")}
    host_table = outbound.table(
        {"gw0": parse_outbound("443, 1-99/udp to 10.1.0.0/16, fd00::/8, *.a.org")}
    )
    file = tmp_path / "rules"
    for node in (nodes.one, nodes.two):
        members = {
            ip_address(address): NetworkMember(owner=Owner(container=name), local=place is node)
            for name, (place, number) in places.items()
            for address in (f"10.0.1.{number}", f"fd00:1::{number}")
        }
        table = NetworkTable(1)
        table.update(Description(mode=Mode.ENFORCE, targets=rules), members)
        file.write_text("\n".join(replace_commands(table.layout, table.elements())))
        nodes.inside(node, f"nft -f {file}")
    file.write_text("\n".join(replace_commands(*host_table)))
    nodes.one.sh(f"nft -f {file}")
    for prefix in ("10.0.1.", "fd00:1::"):
        api.call(packets.serve, f"{prefix}2")
        db.call(packets.serve, f"{prefix}3")
        assert api.call(packets.fetch, f"{prefix}3", timeout=20)[0] == f"{prefix}2"
        assert db.call(packets.refusal, f"{prefix}2", timeout=20) == "ECONNREFUSED"
    recorded = nodes.inside(nodes.two, "nft list set inet overswarm-policy refused4")
    assert "10.0.1.3 . 10.0.1.2 . tcp . 7777" in recorded
