"""Which subnets a node reserves in Docker, reports to the managers, and finds to overlap."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from agent.engines.docker import EngineNetwork
from agent.engines.subnets import SharedSubnets
from agent.session.wire import SwarmSubnets, subnets_untrusted
from swarm.api.overswarm.v1.networks_pb2 import WatchNetworksResponse
from swarm.docker.address_pools import DOCKER_POOLS, Pool, docker_pools, free_parts
from swarm.errors import WireError
from swarm.model import Annotations, Driver, IPAMConfig, IPAMOptions, Network, NetworkSpec
from swarm.settings.routes import HostRoute


def cidrs(text: str) -> tuple:
    return tuple(map(ip_network, text.split()))


def overlay(name: str, subnet: str) -> Network:
    return Network(
        id=name,
        spec=NetworkSpec(annotations=Annotations(name=name)),
        driver_state=Driver(name="overlay"),
        ipam=IPAMOptions(configs=(IPAMConfig(subnet=subnet),)),
    )


class Host:
    """Records the reservations that a node makes, given Docker's pools and networks."""

    def __init__(self) -> None:
        self.subnets = SharedSubnets()
        self.known: list[Network] = []
        self.routes: list[HostRoute] = []
        self.reserved: set = set()

    async def reserve_subnets(self, subnets: frozenset, *, is_complete: bool) -> None:
        self.reserved = set(subnets) if is_complete else self.reserved | subnets

    async def host_routes(self) -> list[HostRoute]:
        return self.routes

    async def has_docker(self, pools: tuple[Pool, ...] = DOCKER_POOLS, **local: str) -> None:
        async def address_pools() -> tuple[Pool, ...]:
            return pools

        networks = [
            EngineNetwork(id=name, name=name, driver="bridge", swarm_id="", subnets=cidrs(text))
            for name, text in local.items()
        ]
        await self.subnets.follow_docker(SimpleNamespace(address_pools=address_pools), networks)


@pytest.fixture
def host() -> Iterator[Host]:
    host = Host()
    with host.subnets.running(host, lambda: host.known):
        yield host


async def test_only_subnets_in_the_engines_pools_are_reserved(host: Host) -> None:
    host.subnets.set_swarm(SwarmSubnets(cidrs("10.0.0.0/23 172.19.4.0/24 fd00::/64")))
    await host.has_docker()
    assert host.reserved == set(cidrs("172.19.4.0/24"))
    info = {
        "DefaultAddressPools": [
            {"Base": "10.0.0.0/8", "Size": 24},
            {"Base": "fd00::/48", "Size": 64},
        ]
    }
    await host.has_docker(docker_pools(info))
    assert host.reserved == set(cidrs("10.0.0.0/23"))


async def test_reservations_leave_out_the_engines_own_networks(host: Host) -> None:
    host.subnets.set_swarm(SwarmSubnets(cidrs("172.20.0.0/14 172.25.3.0/24")))
    await host.has_docker(inner="172.21.0.0/16", outer="172.25.0.0/16")
    assert host.reserved == set(cidrs("172.20.0.0/16 172.22.0.0/15"))


async def test_nothing_is_released_before_a_manager_has_listed_the_subnets(host: Host) -> None:
    host.reserved = set(cidrs("172.20.0.0/16"))
    host.known = [overlay("app", "172.19.0.0/16")]
    await host.has_docker()
    assert host.reserved == set(cidrs("172.19.0.0/16 172.20.0.0/16"))
    host.subnets.set_swarm(SwarmSubnets())
    await host.subnets.reserve()
    assert host.reserved == set(cidrs("172.19.0.0/16"))


@pytest.mark.parametrize(
    ("local", "lan", "is_reserved"),
    [("", "", True), ("10.0.3.0/24", "", False), ("", "10.0.3.0/25", False)],
)
async def test_the_engine_always_keeps_a_subnet_to_choose(host, local, lan, is_reserved) -> None:
    host.subnets.set_swarm(SwarmSubnets(cidrs("10.0.1.0/24 10.0.2.0/24")))
    host.routes = [HostRoute(target, direct=True) for target in cidrs(lan)]
    await host.has_docker((Pool(ip_network("10.0.0.0/22"), 24),), bridge="10.0.0.0/24", more=local)
    assert bool(host.reserved) is is_reserved


async def test_only_subnets_that_matter_to_the_managers_are_reported(host: Host) -> None:
    host.subnets.set_swarm(SwarmSubnets(cidrs("172.19.0.0/24"), cidrs("10.0.0.0/8 fd00::/48")))
    await host.has_docker(a="172.18.0.0/16 fd11::/64", b="172.19.0.0/16", c="10.4.0.0/24 fd00::/64")
    assert host.subnets.contested == set(cidrs("172.19.0.0/16 10.4.0.0/24 fd00::/64"))


async def test_overlaps_are_found_with_known_and_unknown_networks(host: Host) -> None:
    host.known = [overlay("app", "10.0.0.0/24")]
    host.subnets.set_swarm(SwarmSubnets(cidrs("10.0.0.0/22")))
    await host.has_docker(bridge="10.0.0.0/25", shop="10.0.2.0/24", free="10.0.4.0/24")
    first, second = (overlap.problem for overlap in host.subnets.overlaps())
    assert first.text == (
        "the Docker network bridge (10.0.0.0/25) overlaps the overlay network app (10.0.0.0/24)"
    )
    assert "'bip'" in first.remedy
    assert second.text.endswith("shop (10.0.2.0/24) overlaps an overlay network (10.0.2.0/24)")


@pytest.mark.parametrize(
    ("taken", "free"),
    [
        ("fd00::/8 10.1.0.0/16", "10.0.0.0/22"),
        ("10.0.1.77/32", "10.0.0.0/24 10.0.2.0/23"),
        ("10.0.0.0/23 10.0.3.0/24", "10.0.2.0/24"),
        ("10.0.0.0/8", ""),
    ],
)
def test_the_free_parts_of_a_pool(taken: str, free: str) -> None:
    parts = free_parts([Pool(ip_network("10.0.0.0/22"), 24)], cidrs(taken))
    assert tuple(part.base for part in parts) == cidrs(free)


def test_a_malformed_subnet_from_a_manager_is_refused() -> None:
    with pytest.raises(WireError, match="malformed subnet"):
        subnets_untrusted(WatchNetworksResponse(subnets=["10.0.0.1/8"]))
