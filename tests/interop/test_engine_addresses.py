"""What stock engines in our cluster can honour of a service's addresses and names."""

from __future__ import annotations

import pytest
from support.lab.discovery import NETWORK_SETTINGS

from swarmctl.lab.engine import IMAGE

pytestmark = [pytest.mark.interop, pytest.mark.long]

WEB = ("--image", IMAGE, "--stop-signal", "KILL", "--", "httpd", "-f", "-p", "8080", "-h", "/www")


def test_engines_take_fixed_addresses_and_no_restricted_ports(mixed):
    cluster = mixed.cluster
    cluster.network("fixed", "--subnet", "10.70.0.0/24")
    create = ("service", "create", "--name", "db", "--network", "fixed")
    for flags in (("-p", "127.0.0.1:8080:8080"), ("--discovery", "early")):
        assert "d1 runs a Docker engine" in cluster.refused("m1", *create, *flags, *WEB)
    fixed = ("--vip", "10.70.0.100", "--slot-address", "1=10.70.0.101")
    cluster.swarm("m1", *create, *fixed, "--constraint", "node.hostname==d1", *WEB)
    for host in ("10.70.0.100", "10.70.0.101", "db.1"):
        assert cluster.eventually_fetches("w1", "fixed", f"http://{host}:8080/")
    cluster.swarm("m1", "service", "rm", "db")
    cluster.remove_network("fixed")


@pytest.mark.parametrize("flags", NETWORK_SETTINGS, ids=lambda flags: flags[0])
def test_engines_rule_out_multicast_across_hosts_and_routes(mixed, flags):
    create = ("network", "create", "--subnet", "10.72.0.0/24", *flags, "new")
    assert "d1 runs a Docker engine" in mixed.cluster.refused("m1", *create)
