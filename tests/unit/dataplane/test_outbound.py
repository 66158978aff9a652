"""Outbound access of containers, in both IP versions."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from typing import Any

import pytest

from agent.dataplane.host.host_forwarding import ForwardingControl
from agent.dataplane.host.outbound import OutboundAccess
from agent.dataplane.kernel.runner import PlanRunner
from agent.dataplane.model import DataplaneSettings, WantedState
from agent.dataplane.names import ROUTER_LINK_LOCAL
from agent.dataplane.plan.objects import (
    Address,
    ContainerInterface,
    Neighbour,
    Route,
    Sysctl,
)
from agent.dataplane.plan.planner import plan
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.takeover import reconcile
from swarm.errors import ConflictError, ExhaustedError, InvalidArgumentError
from swarm.settings.routes import HostRoute


@pytest.fixture
def outbound(settings: DataplaneSettings, kernel: Any) -> OutboundAccess:
    runner = PlanRunner(kernel)
    return OutboundAccess(settings, runner, ForwardingControl(runner), unmanaged=frozenset)


def only(objects: Any, kind: type) -> Any:
    (found,) = (item for item in objects.values() if isinstance(item, kind))
    return found


@pytest.mark.parametrize("v6", [False, True])
def test_an_interface_has_the_ip_versions_of_the_endpoint(
    make: Any, outbound: OutboundAccess, v6: bool
) -> None:
    """Each with an address, a default route, a neighbour entry and a host route."""
    endpoint = make.endpoint(1, 2, v6=v6, out=True)
    outbound.add(endpoint)
    found = outbound.objects()
    own = [ipaddress.ip_address("172.30.192.2"), ipaddress.ip_address("fd6f:7673:7761:726d::2")]
    hops = [ipaddress.ip_address("172.30.192.1"), ROUTER_LINK_LOCAL.ip]
    count = 2 if v6 else 1
    assert outbound.addresses(endpoint.id) == tuple(own[:count])
    container = only(found, ContainerInterface)
    assert container.ipv6 is v6
    assert {address.ip for address in container.addresses} == set(own[:count])
    defaults = [ipaddress.ip_network("0.0.0.0/0"), ipaddress.ip_network("::/0")]
    assert container.routes == frozenset(zip(defaults[:count], hops, strict=False))
    for kind in (Address, Neighbour, Route):
        assert sum(isinstance(item, kind) for item in found.values()) == count
    disabled = found[Sysctl, f"net/ipv6/conf/{container.ifname}/disable_ipv6"]
    assert isinstance(disabled, Sysctl)
    assert disabled.value == ("0" if v6 else "1")
    assert plan(found, found) == ()


def test_addresses_are_reused_and_a_container_has_one_interface(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    reconciler = Reconciler(settings, kernel)
    for number in (1, 2):
        reconciler.put_network(make.network(number))

    def attach(number: int) -> str:
        endpoint = make.endpoint(1, number, out=True)
        reconciler.attach(endpoint)
        return str(*reconciler.outbound.addresses(endpoint.id))

    assert [attach(2), attach(3)] == ["172.30.192.2", "172.30.192.3"]
    with pytest.raises(ConflictError):
        reconciler.attach(make.endpoint(2, 2, out=True))
    reconciler.attach(make.endpoint(2, 2))
    reconciler.detach(make.endpoint(1, 2).id)
    assert attach(4) == "172.30.192.2"


def test_ipv6_is_forwarded_from_the_first_endpoint_that_has_it(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1, v6=True))
    reconciler.attach(make.endpoint(1, 2, out=True))
    assert not kernel.forwards(6)
    reconciler.attach(make.endpoint(1, 3, v6=True, out=True))
    assert kernel.forwards(6)
    assert reconciler.check_host().drift == 0
    endpoints = (make.endpoint(1, 2, out=True), make.endpoint(1, 3, v6=True, out=True))
    wanted = WantedState(networks=(make.network(1, v6=True),), endpoints=endpoints)
    report = reconcile(Reconciler(settings, kernel), wanted)
    assert (report.operations, report.failed) == (0, ())
    for endpoint in reversed(endpoints):
        reconciler.detach(endpoint.id)
    assert kernel.outbound == {}


def test_an_internal_network_has_no_outbound_access(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1, v6=True, internal=True))
    endpoint = make.endpoint(1, 2, v6=True, out=True)
    reconciler.attach(endpoint)
    assert kernel.outbound == {}
    assert reconciler.outbound.addresses(endpoint.id) == ()


def test_all_addresses_of_a_chosen_pool_in_use(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """The last one is not assigned, because it is the broadcast address."""
    runner = PlanRunner(kernel)
    chosen = replace(settings, outbound_pool=ipaddress.IPv4Network("100.70.1.0/24"))
    outbound = OutboundAccess(chosen, runner, ForwardingControl(runner), unmanaged=frozenset)
    for number in range(2, 255):
        outbound.add(make.endpoint(1, number, out=True))
    assert str(*outbound.addresses(make.endpoint(1, 254).id)) == "100.70.1.254"
    with pytest.raises(ExhaustedError, match="--outbound-pool"):
        outbound.add(make.endpoint(1, 255, out=True))


@pytest.mark.parametrize(
    "pool", ["10.0.0.0/25", "127.0.0.0/16", "0.0.0.0/0", "fd00::/120", "fe80::/64"]
)
def test_unusable_pools_are_refused(settings: DataplaneSettings, pool: str) -> None:
    with pytest.raises(InvalidArgumentError, match=pool):
        replace(
            settings,
            **{"outbound_pool6" if ":" in pool else "outbound_pool": ipaddress.ip_network(pool)},
        )


@pytest.mark.parametrize(
    ("routes", "address"),
    [
        (["172.30.0.0/24"], "172.30.192.2"),
        (["172.30.0.0/16"], "172.29.192.2"),
        (["172.16.0.0/12", "192.168.0.0/16"], "198.19.192.2"),
    ],
)
def test_the_pool_avoids_the_hosts_routes(
    make: Any, kernel: Any, outbound: OutboundAccess, routes: list[str], address: str
) -> None:
    kernel.host_routes = tuple(HostRoute(ipaddress.ip_network(each)) for each in routes)
    outbound.attach(endpoint := make.endpoint(1, 2, out=True))
    assert str(*outbound.addresses(endpoint.id)) == address
    assert only(kernel.outbound, ContainerInterface).addresses == {ipaddress.ip_interface(address)}


def test_an_endpoint_gets_outbound_access_when_it_settles(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))
    reconciler.attach(make.endpoint(1, 2))
    for _ in range(2):
        reconciler.settle(make.endpoint(1, 2, out=True))
    assert only(kernel.outbound, ContainerInterface).netns == "/box/2"
