"""What needs IPv6 names the boot option that disables it. ``tests/kernel`` boots with it."""

from __future__ import annotations

import pytest

from agent.member.addressing import choose_addresses
from agent.member.settings import AddressOptions
from swarm.errors import HostError
from swarm.linux import ipv6


@pytest.fixture(autouse=True)
def without_ipv6(monkeypatch, tmp_path):
    monkeypatch.setattr(ipv6, "_SYSCTLS", tmp_path / "missing")


@pytest.mark.parametrize("option", ["listen_addr", "advertise_addr", "data_path_addr"])
async def test_an_ipv6_address_is_refused(option):
    options = AddressOptions(**{"advertise_addr": "127.0.0.1", option: "::1"})
    with pytest.raises(HostError, match=r"address ::1, because .* ipv6\.disable=1"):
        await choose_addresses(options)


async def test_a_manager_with_an_ipv6_address_is_refused():
    with pytest.raises(HostError, match=r"manager's address ::1, because .* ipv6\.disable=1"):
        await choose_addresses(AddressOptions(), "[::1]:2377")


async def test_the_ipv6_wildcard_still_means_all_addresses():
    options = AddressOptions(listen_addr="[::]:2377", advertise_addr="127.0.0.1")
    assert (await choose_addresses(options)).listen_host == ""
