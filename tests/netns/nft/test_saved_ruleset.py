"""Administrators save a host's ruleset with ``nft list ruleset``, and load it at the next boot."""

from __future__ import annotations

import re
import subprocess
from ipaddress import ip_address

import pytest
from support.namespaces.ingress import Ingress

from agent.dataplane.plan import firewall, ipsec_rules, liveness_rules
from agent.linux import nftables_version
from agent.nft.table import replace_commands

pytestmark = pytest.mark.netns


@pytest.mark.long
def test_the_hosts_tables_load_again_and_have_no_type_that_1_0_2_cannot_print(nodes, tmp_path):
    ingress = Ingress(nodes)
    ingress.task(nodes.one, "10.0.1.11", "a")
    ingress.record(nodes.one, "10.0.1.11")
    nodes.one.plane.set_second_address(nodes.two.vtep, ip_address("198.18.0.2"))
    nodes.one.stop()
    nodes.one.sh("ip link add gone index 900 type veth")
    wiring = ipsec_rules.Wiring(settings=nodes.one.settings, link=900, source_routed=(900, "gone"))
    tables = ipsec_rules.host_tables(wiring)
    objects = (*tables, ipsec_rules.inbound_spi(4, 0xFFFFFFFE), firewall.bridges_table())
    commands = [firewall.command(item, put=True) for item in objects]
    commands += replace_commands(liveness_rules.table(4789, 4), {"plain-networks": {"4097": ""}})
    (tmp_path / "more").write_text("\n".join(commands))
    saved = nodes.one.sh(f"nft -f {tmp_path}/more; nft -s list ruleset")
    assert {"ports", "tunnel", "forward", "esp"} < set(re.findall(r"overswarm-(\w+)", saved))
    assert set(re.findall(r"typeof (.*)", saved)) == {"esp spi"}

    (tmp_path / "saved").write_text(saved)
    load = ["unshare", "--net", "sh", "-ec", f"nft -f {tmp_path}/saved; nft -s list ruleset"]
    loaded = subprocess.run(load, capture_output=True, text=True, check=False)
    assert loaded.returncode == 0, loaded.stderr
    assert loaded.stdout.count("\n") == saved.count("\n")


def test_a_library_below_the_minimum_is_named(monkeypatch):
    assert nftables_version.version_problem() is None
    monkeypatch.setattr(nftables_version, "MINIMUM", "1.100")
    assert re.match(r"libnftables 1\.\d+\.\d+ is too old", nftables_version.version_problem().text)
    monkeypatch.setattr(
        nftables_version, "MINIMUM", nftables_version.version_problem().text.split()[1]
    )
    assert nftables_version.version_problem() is None
