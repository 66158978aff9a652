"""How the engine's default advertise address combines with the options of ``init``."""

from ipaddress import ip_address

import pytest

from agent.member import addressing, default_address
from agent.member.address import HostAddress
from agent.member.settings import AddressOptions
from swarm.errors import PreconditionError


@pytest.fixture
def choose(monkeypatch):
    async def run(default, interfaces=2, **options):
        host = [
            HostAddress(interface=f"eth{number}", ip=ip_address(f"10.{number}.0.1"))
            for number in range(interfaces)
        ]
        monkeypatch.setattr(addressing, "host_addresses", lambda: host)
        monkeypatch.setattr(default_address, "read_setting", lambda _: default)
        given = AddressOptions(**options)
        addresses, warnings = await default_address.choose_first_addresses(given, None)
        return addresses.advertise, len(warnings)

    return run


async def test_the_flag_overrides_the_default(choose):
    assert await choose("eth1") == await choose("10.1.0.1") == ("10.1.0.1", 0)
    assert await choose("eth1", advertise_addr="eth0") == ("10.0.0.1", 0)


async def test_an_unusable_default_refuses_nothing_that_works_without_it(choose):
    assert await choose("eth9", interfaces=1) == ("10.0.0.1", 1)
    assert await choose("eth1", listen_addr="eth0") == ("10.0.0.1", 1)
    with pytest.raises(PreconditionError, match=r"swarm-default-advertise-addr is ignored .*eth9"):
        await choose("eth9")
