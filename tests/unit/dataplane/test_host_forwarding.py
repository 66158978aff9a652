"""Forwarding of the host, beside other programs that need or filter it."""

from __future__ import annotations

from typing import Any

import pytest

from agent.dataplane.drivers import iptables
from agent.dataplane.host.host_forwarding import ForwardingControl
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.plan import firewall
from agent.dataplane.plan.objects import (
    FORWARDING,
    AcceptRule,
    HostForwarding,
    PlannedTable,
    Put,
    SetElement,
    TrustedInterface,
    keyed,
)
from agent.dataplane.plan.planner import plan
from swarm.errors import HostError


@pytest.fixture
def control(kernel: Any) -> ForwardingControl:
    return ForwardingControl(PlanRunner(kernel))


def found(kernel: Any, kind: type) -> list[Any]:
    return [item for item in kernel.scopes[FORWARDING].values() if isinstance(item, kind)]


def test_a_host_that_did_not_forward_is_closed_first(
    control: ForwardingControl, kernel: Any
) -> None:
    kernel.bridge_names = {"br-lan"}
    control.enable((4,))
    control.enable((4, 6))
    (table,) = found(kernel, PlannedTable)
    assert firewall.closed_versions(table.definition.chains) == {4, 6}
    assert [item.value for item in found(kernel, SetElement)] == ["br-lan"]
    order = [type(op.object) for op in plan(control.objects(), {}) if isinstance(op, Put)]
    assert order[0] is PlannedTable
    assert order[-1] is HostForwarding
    control.disable()
    assert kernel.scopes[FORWARDING] == {}


def test_a_host_that_forwards_stays_as_it_is(control: ForwardingControl, kernel: Any) -> None:
    forwarding = HostForwarding(version=4)
    kernel.scopes[FORWARDING][forwarding.key] = forwarding
    control.enable((4,))
    control.disable()
    assert list(kernel.scopes[FORWARDING].values()) == [forwarding]


def test_a_restarted_agent_remembers_the_first_bridges(
    control: ForwardingControl, kernel: Any
) -> None:
    """Those of an engine that was started since do not count as such."""
    kernel.bridge_names = {"br-lan"}
    control.enable((4,))
    kernel.bridge_names = {"br-lan", "docker0"}
    before, applied = dict(kernel.scopes[FORWARDING]), kernel.applied
    after = ForwardingControl(PlanRunner(kernel))
    after.enable((4,))
    assert after.repair() == CheckResult()
    assert (kernel.scopes[FORWARDING], kernel.applied) == (before, applied)


def turn_on(kernel: Any) -> None:
    """Write 1 to the sysctl, as another program does."""
    kernel.scopes[FORWARDING] |= keyed([HostForwarding(version=4)])


def test_an_engine_that_started_later_keeps_its_forwarding(
    control: ForwardingControl, kernel: Any
) -> None:
    """The other IP version stays closed."""
    control.enable((4, 6))
    turn_on(kernel)
    assert control.repair() == CheckResult()
    (table,) = found(kernel, PlannedTable)
    assert firewall.closed_versions(table.definition.chains) == {6}
    del kernel.scopes[FORWARDING][HostForwarding, 4]
    assert control.repair() == CheckResult()
    (table,) = found(kernel, PlannedTable)
    assert firewall.closed_versions(table.definition.chains) == {4, 6}
    turn_on(kernel)
    control.disable()
    assert kernel.forwards_for_others(4)
    assert len(kernel.scopes[FORWARDING]) == 1


def test_other_firewalls_accept_our_packets_while_there_are_some(
    control: ForwardingControl, kernel: Any
) -> None:
    kernel.filtered, kernel.firewalld = {4}, True
    control.enable((4, 6))
    assert {rule.match for rule in found(kernel, AcceptRule)} == set(iptables.MATCHES)
    assert {rule.program for rule in found(kernel, AcceptRule)} == {"iptables-nft"}
    assert {each.interface for each in found(kernel, TrustedInterface)} == {"gw+", "ovmesh0"}
    control.disable()
    assert not found(kernel, AcceptRule)
    assert not found(kernel, TrustedInterface)


def test_another_firewall_that_fails_does_not_prevent_forwarding(
    control: ForwardingControl, kernel: Any
) -> None:
    kernel.filtered = {4}
    apply = kernel.apply

    def failing(scope: str, operations: Any) -> None:
        if any(isinstance(operation.object, AcceptRule) for operation in operations):
            raise HostError("iptables failed")
        apply(scope, operations)

    kernel.apply = failing
    control.enable((4,))
    assert kernel.forwards(4)
    assert control.repair().failures == ("iptables failed",) * len(iptables.MATCHES)


def test_a_table_in_a_saved_ruleset_decides_nothing(control, kernel: Any) -> None:
    kernel.scopes[FORWARDING] = keyed([firewall.closed_table([4])])
    control.enable((4,))
    turn_on(kernel)
    control.repair()
    assert not found(kernel, PlannedTable)
