"""VXLAN packets are accepted only from members, and never rejected from a legitimate sender."""

from __future__ import annotations

import ipaddress
from typing import Any

import pytest
from support.namespaces.peers import put_peer, remove_peer

from agent.dataplane.model import DataplaneSettings, WantedState
from agent.dataplane.plan.objects import TUNNEL, PlannedTable, SetElement
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.takeover import reconcile
from swarm.errors import HostError


def accepted(kernel: Any) -> set[str]:
    """Return the end of each accepted address, 192.0.2.x."""
    elements = [item for item in kernel.scopes[TUNNEL].values() if isinstance(item, SetElement)]
    return {item.value.rpartition(".")[2] for item in elements}


def nodes(*numbers: int) -> list[Any]:
    return [ipaddress.ip_address(f"192.0.2.{number}") for number in numbers]


@pytest.fixture
def reconciler(make: Any, settings: DataplaneSettings, kernel: Any) -> Reconciler:
    """With one network, on node 1."""
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))
    return reconciler


def test_nodes_of_remote_endpoints_and_members_are_accepted(
    make: Any, kernel: Any, reconciler: Reconciler
) -> None:
    """The local node is not a sender, and a departed node is dropped at the next check."""
    assert accepted(kernel) == set()
    put_peer(reconciler, make.remote(1, 7, vtep=7))
    reconciler.senders.set_members(nodes(1, 2, 3), complete=True)
    assert accepted(kernel) == {"2", "3", "7"}
    remove_peer(reconciler, make.remote(1, 7).network_id, make.remote(1, 7).ip)
    reconciler.senders.set_members(nodes(1, 2, 4), complete=True)
    assert accepted(kernel) == {"2", "3", "4", "7"}
    reconciler.check_host()
    assert accepted(kernel) == {"2", "4"}
    assert reconciler.check_host().drift == 0


def test_a_restarted_agent_forgets_nobody_before_it_knows_all_members(
    make: Any, settings: DataplaneSettings, kernel: Any, reconciler: Reconciler
) -> None:
    reconciler.senders.set_members(nodes(2, 3), complete=True)
    successor = Reconciler(settings, kernel)
    reconcile(
        successor, WantedState(networks=(make.network(1),), peers=(make.remote(1, 7, vtep=7),))
    )
    successor.senders.set_members(nodes(3), complete=False)
    successor.senders.set_members(nodes(4), complete=False)
    successor.check_host()
    assert accepted(kernel) == {"2", "3", "4", "7"}
    successor.senders.set_members(nodes(3, 4), complete=True)
    assert accepted(kernel) == {"3", "4", "7"}


def test_new_nodes_are_accepted_although_somebody_removed_the_rules(
    make: Any, kernel: Any, reconciler: Reconciler
) -> None:
    """The rules are restored at once, with everybody who was accepted before."""
    reconciler.senders.set_members(nodes(2), complete=True)
    kernel.scopes[TUNNEL].clear()
    kernel.fail_after = 0  # nft cannot add an element to a set that does not exist
    put_peer(reconciler, make.remote(1, 7, vtep=7))
    assert accepted(kernel) == {"2", "7"}
    assert any(isinstance(item, PlannedTable) for item in kernel.scopes[TUNNEL].values())


def test_without_the_rules_there_is_no_network(
    make: Any, settings: DataplaneSettings, kernel: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else every host could send packets into it."""

    def refuse(scope: str, operations: Any) -> None:
        raise HostError("no nftables")

    monkeypatch.setattr(kernel, "apply", refuse)
    reconciler = Reconciler(settings, kernel)
    with pytest.raises(
        HostError, match="cannot reject VXLAN packets from unknown hosts: no nftables"
    ):
        reconciler.put_network(make.network(1))
    assert kernel.held == {}
