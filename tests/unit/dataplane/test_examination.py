"""The data plane says in words how the kernel differs from what it wants."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from typing import Any

import pytest
from support.namespaces.peers import put_peer

from agent import nft
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan.objects import ContainerInterface, FdbEntry, Neighbour, PlannedTable
from agent.dataplane.reconciler import Reconciler
from swarm.errors import NotFoundError
from swarm.reports.facts import EndpointFacts, PathFacts
from swarmctl.diagnose.check import Status, first_failure
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.path import Path, judge_path

THERE = ipaddress.ip_address("10.0.1.20")


@pytest.fixture
def node(make: Any, settings: DataplaneSettings, kernel: Any) -> Reconciler:
    """A node with container 2, which knows container 20 on another one."""
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))
    reconciler.attach(make.endpoint(1, 2))
    put_peer(reconciler, make.remote(1, 20))
    put_peer(reconciler, make.remote(1, 21))
    return reconciler


def test_nothing_differs(make: Any, node: Reconciler) -> None:
    facts = node.examine_path(make.endpoint(1, 2).id, THERE)
    assert facts == PathFacts(mtu=1450, vtep="192.0.2.2", mac="02:42:0a:00:01:14")


@pytest.mark.parametrize(
    ("kind", "change", "expected"),
    [
        (
            Neighbour,
            {"mac": "02:00:00:00:00:01"},
            ("neighbour", "10.0.1.20 is 02:00:00:00:00:01 instead of"),
        ),
        (
            FdbEntry,
            {"vtep": ipaddress.ip_address("192.0.2.9")},
            ("forwarding", "192.0.2.9 instead of 192.0.2.2"),
        ),
        (ContainerInterface, {"mtu": 900}, ("interface", "with MTU 900")),
        (
            PlannedTable,
            {"definition": nft.Table(name="inet overswarm")},
            ("router", "nftables table"),
        ),
        (Neighbour, None, ("neighbour", "10.0.1.20 is missing")),
    ],
)
def test_each_change_is_described(
    make: Any, node: Reconciler, kernel: Any, kind: Any, change: Any, expected: tuple[str, str]
) -> None:
    """Also one about another remote endpoint, which does not matter for this path."""
    (router,) = kernel.held.values()
    for key, item in list(router.items()):
        if isinstance(item, kind) and getattr(item, "ip", THERE) != ipaddress.ip_address(
            "10.0.1.2"
        ):
            if change is None:
                del router[key]
            else:
                router[key] = replace(item, **change)
    (first, *_) = facts = node.examine_path(make.endpoint(1, 2).id, THERE).differences
    assert first.kind == expected[0]
    assert expected[1] in first.text
    assert not any("10.0.1.21" in each.text for each in facts)


def test_a_router_that_is_gone(make: Any, node: Reconciler, kernel: Any) -> None:
    kernel.scopes.pop(make.network(1).id[:12])
    (difference,) = node.examine_path(make.endpoint(1, 2).id, THERE).differences
    assert difference.text == "the router of network n1 is missing on this node"
    with pytest.raises(NotFoundError):
        node.examine_path("f" * 64, THERE)


@pytest.mark.parametrize(("keys", "fault"), [((1, 2, 3), ""), ((4, 5, 6), "keys")])
def test_different_encryption_keys(
    make: Any, settings: DataplaneSettings, keys: tuple[int, ...], fault: str
) -> None:
    """Two nodes on an encrypted network; the facts do not contain the keys."""
    ends, facts = [], []
    for number, other, numbers in ((1, 2, (1, 2, 3)), (2, 1, keys)):
        vtep = f"192.0.2.{number}"
        node = Reconciler(replace(settings, vtep=ipaddress.ip_address(vtep)), make.kernel())
        node.encryption.set_keys([make.key(each) for each in numbers], 0)
        node.put_network(make.network(1, encrypted=True))
        endpoint = make.endpoint(1, number + 1)
        node.attach(endpoint)
        put_peer(node, make.remote(1, other + 1, vtep=other))
        facts.append(node.examine_path(endpoint.id, ipaddress.ip_address(f"10.0.1.{other + 1}")))
        ends.append(
            Located(
                node=f"w{number}",
                endpoint=EndpointFacts(
                    container=f"c{number}",
                    addresses=(f"10.0.1.{number + 1}",),
                    mac=endpoint.mac,
                    vtep=vtep,
                ),
            )
        )
    assert "\\x01\\x01" not in repr(facts)
    path = Path(source=ends[0], target=ends[1], there=facts[0], back=facts[1])
    hops = [each for each in judge_path(path) if "encryption" in each.name]
    assert len(hops) == 2
    assert {each.status for each in hops} == {Status.FAILED if fault else Status.OK}
    failure = first_failure(hops)
    assert (failure.fault if failure else "") == fault
