"""Which containers get a port of Docker's gateway bridge."""

import asyncio

import pytest
from structlog.testing import capture_logs

from agent.engines.gateways import (
    PROMISE_SECONDS,
    SHARED_PORTS,
    GatewayAddresses,
    GatewayBridge,
    inherited_servers,
)
from swarm.docker.address_pools import count_assignable

pytestmark = pytest.mark.usefixtures("virtual_clock")


@pytest.mark.parametrize(
    ("prefix", "reported", "shared"),
    [
        (16, GatewayAddresses(65533, 24), SHARED_PORTS),
        (22, GatewayAddresses(), 998),
        (24, GatewayAddresses(), 230),
        (16, GatewayAddresses(assignable=14), 12),
        (29, GatewayAddresses(pool_prefix=29), 4),
        (26, GatewayAddresses(pool_prefix=29), 54),
        (27, GatewayAddresses(pool_prefix=29), 26),
    ],
)
async def test_containers_that_start_together_fill_exactly_the_shared_ports(
    prefix, reported, shared
):
    """Docker creates the bridge for the first container."""
    ports = max(shared - 30, 0)
    bridge = GatewayBridge(
        lambda: asyncio.sleep(0.01, (ports, prefix if ports else None)), lambda: reported
    )

    async def start(endpoint_id):
        nonlocal ports
        if not await bridge.overflows(endpoint_id, "", {}, []):
            await asyncio.sleep(0.1)
            ports += 1
            await asyncio.sleep(0.1)
        bridge.settled(endpoint_id)

    with capture_logs() as logs:
        await asyncio.gather(*(start(str(number)) for number in range(100)))
    assert ports == shared
    assert [entry["event"] for entry in logs] == ["gateway.overflow"]


@pytest.mark.parametrize(
    ("config", "count"),
    [
        ({}, 253),
        ({"Gateway": "10.0.0.1"}, 253),
        ({"Gateway": "10.0.0.1", "IPRange": "10.0.0.16/29"}, 8),
        ({"Gateway": "10.0.0.1", "IPRange": "10.0.0.0/29"}, 6),
        ({"IPRange": "10.0.0.16/29", "AuxiliaryAddresses": {"a": "10.0.0.20", "b": "10.0.0.9"}}, 6),
        ({"Subnet": "fd00::/64"}, 0),
        ({"Subnet": ""}, 0),
    ],
)
def test_ranges_and_reserved_addresses_limit_a_network(config, count):
    assert count_assignable({"Subnet": "10.0.0.0/24", **config}) == count


async def test_a_port_that_dockerd_never_takes_becomes_free_again():
    bridge = GatewayBridge(lambda: asyncio.sleep(0, (SHARED_PORTS - 1, 16)), GatewayAddresses)
    assert not await bridge.overflows("crashed", "", {}, [])
    assert await bridge.overflows("next", "", {}, [])
    await asyncio.sleep(PROMISE_SECONDS)
    assert not await bridge.overflows("later", "", {}, [])


@pytest.mark.parametrize(
    ("settings", "servers"), [('{"Dns": []}', ("192.0.2.53",)), ('{"Dns": ["192.0.2.9"]}', ())]
)
def test_only_a_container_without_its_own_name_servers_gets_the_hosts(tmp_path, settings, servers):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/resolv.conf").write_text("nameserver 192.0.2.53\n")
    (tmp_path / "hostconfig.json").write_text(settings)
    assert inherited_servers(tmp_path, tmp_path) == servers
