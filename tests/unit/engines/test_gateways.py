"""Which containers get a port of Docker's gateway bridge."""

import asyncio

import pytest
from structlog.testing import capture_logs

from agent.engines.gateways import PROMISE_SECONDS, SHARED_PORTS, GatewayBridge, inherited_servers

pytestmark = pytest.mark.usefixtures("virtual_clock")


async def test_containers_that_start_together_fill_exactly_the_shared_ports():
    ports = SHARED_PORTS - 30
    bridge = GatewayBridge(lambda: asyncio.sleep(0.01, ports))

    async def start(endpoint_id):
        nonlocal ports
        if not await bridge.overflows(endpoint_id, "", {}, []):
            await asyncio.sleep(0.1)
            ports += 1
            await asyncio.sleep(0.1)
        bridge.settled(endpoint_id)

    with capture_logs() as logs:
        await asyncio.gather(*(start(str(number)) for number in range(100)))
    assert ports == SHARED_PORTS
    assert [entry["event"] for entry in logs] == ["gateway.overflow"]


async def test_a_port_that_dockerd_never_takes_becomes_free_again():
    bridge = GatewayBridge(lambda: asyncio.sleep(0, SHARED_PORTS - 1))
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
