"""Attack: a compromised worker sends records that the kernel rejects, to block other changes."""

from __future__ import annotations

import pytest
from support.lab.cluster import Cluster
from support.security.rogue import ingress_network, rogue

from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE, EndpointRecord, PeerRecord
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab


def test_valid_records_are_applied_beside_invalid_ones(cluster: Cluster) -> None:
    """Covers an IPv6 scope, network and broadcast addresses, and a broadcast tunnel address."""
    ingress = ingress_network(cluster)
    assert ingress.ipam is not None
    subnet = ingress.ipam.configs[0].subnet.rpartition(".")[0]
    member = cluster.lab.state.require("w1").address

    def peer(last: int, vtep: str = member) -> tuple[str, str, bytes]:
        record = PeerRecord(
            endpoint_ip=f"{subnet}.{last}/24",
            endpoint_mac=f"02:42:0a:00:00:{last:02x}",
            tunnel_endpoint_ip=vtep,
        )
        return PEER_TABLE, f"peer{last}", record.encode()

    scoped = EndpointRecord(
        name="scoped", endpoint_ip=f"{subnet}.200", service_name="scoped", virtual_ip="fd00::9%x"
    )
    invalid = [
        peer(0),
        peer(255),
        peer(250, vtep="fd00::9%x"),
        peer(251, vtep="224.0.0.1"),
        (ENDPOINT_TABLE, "scoped", scoped.encode()),
    ]
    valid = range(201, 207)
    router = cluster.lab.state.run_dir("m1") / "netns" / ingress.id[:12]

    def routes() -> str:
        return cluster.lab.run("m1", "nsenter", f"--net={router}", "ip", "route").stdout

    with rogue(cluster, "w1", ingress.id, [*invalid, *map(peer, valid)]):
        wait_until(
            lambda: all(f"{subnet}.{last} dev" in routes() for last in valid),
            seconds=60,
            what=routes,
        )
    assert f"{subnet}.255 " not in routes()
