"""Lets the host forward container traffic alongside its other firewalls.

A host that did not forward before must not become a router, so all forwarded packets except ours
are dropped. Bridges that appear later are exempt, because they belong to container engines and
virtual machines, which expect forwarding. They may send packets, and receive replies and
connections to published ports.
"""

from __future__ import annotations

from collections.abc import Collection

import structlog

from agent.dataplane.drivers import firewalld, iptables
from agent.dataplane.host.bridge_isolation import BridgeIsolation
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.plan import firewall
from agent.dataplane.plan.objects import (
    FORWARDING,
    AcceptRule,
    HostForwarding,
    KernelObject,
    Key,
    PlannedTable,
    ScopeState,
    SetElement,
    TrustedInterface,
    keyed,
)
from swarm.errors import SwarmError

log = structlog.get_logger(component="agent.dataplane")


class ForwardingControl:
    """Switches the host's forwarding on and off."""

    def __init__(self, runner: PlanRunner) -> None:
        self._runner = runner
        self.isolation = BridgeIsolation(runner)
        self._versions: frozenset[int] = frozenset()
        # IP versions that the host did not forward before, and the bridges that it had then.
        self._closed: frozenset[int] = frozenset()
        self._bridges: frozenset[str] = frozenset()

    def enable(self, versions: Collection[int]) -> None:
        """Enable forwarding of container traffic for the given IP versions.

        Raises:
            HostError: the kernel refused.
        """
        if self._versions.issuperset(versions):
            return
        kernel = self._runner.kernel
        before = self._versions, self._closed, self._bridges
        if not self._versions:
            self._recall()
        closed = {version for version in versions if not kernel.forwards(version)}
        if closed and not self._closed:
            self._bridges = kernel.bridges()
        self._closed |= closed
        self._versions |= frozenset(versions)
        wanted = self.objects()
        own, others = _split(wanted)
        try:
            observed_own, observed_others = _split(kernel.observe(FORWARDING, wanted))
            self._runner.apply(FORWARDING, own, observed_own)
        except SwarmError:
            self._versions, self._closed, self._bridges = before
            raise
        # An error in another firewall must not block containers. The next check reports it.
        self._runner.repair(FORWARDING, others, observed_others)
        self.isolation.update()

    def disable(self) -> None:
        """Restore the original forwarding setting, unless our links or newer bridges need it."""
        kernel = self._runner.kernel
        if kernel.needs_forwarding():
            return
        self._recall()
        self._versions = frozenset({4, 6})  # an earlier agent may have enabled both
        wanted = self.objects()
        # Even if the kernel refuses below, the next `enable` must start again.
        self._versions = frozenset()
        observed = kernel.observe(FORWARDING, wanted)
        if kernel.bridges() - self._bridges:
            _, in_other_firewalls = _split(observed)
            removed: list[KernelObject] = list(in_other_firewalls.values())
        else:
            removed = [item for item in observed.values() if not isinstance(item, HostForwarding)]
            removed += [HostForwarding(version=version) for version in self._closed]
        failures = self.isolation.update(is_needed=False).failures
        self._runner.apply(FORWARDING, {}, keyed(removed))
        if failures:
            log.warning("isolation.not_removed", reason=failures[0])

    def remove_leftovers(self) -> None:
        """Disable forwarding if an earlier agent was killed before it could."""
        if not self._versions:
            self.disable()

    def repair(self) -> CheckResult:
        """Check and repair the host's forwarding settings and firewall rules."""
        if not self._versions:
            return CheckResult()
        wanted = self.objects()
        observed = self._runner.kernel.observe(FORWARDING, wanted)
        return self._runner.repair(FORWARDING, wanted, observed) + self.isolation.update()

    def _recall(self) -> None:
        """Recover the host's original forwarding state from our nftables table."""
        observed = self._runner.kernel.observe(FORWARDING, {}).values()
        self._closed = frozenset()
        for item in observed:
            if isinstance(item, PlannedTable):
                self._closed |= frozenset(firewall.closed_versions(item.definition.chains))
        self._bridges = frozenset(item.value for item in observed if isinstance(item, SetElement))

    def objects(self) -> dict[Key, KernelObject]:
        wanted: list[KernelObject] = [HostForwarding(version=version) for version in self._versions]
        if self._closed:
            wanted.append(firewall.closed_table(self._closed))
            wanted += map(firewall.earlier_bridge, self._bridges)
        is_ambiguous = self._runner.kernel.shares_outbound_prefix()
        matches = iptables.EXACT_MATCHES if is_ambiguous else iptables.MATCHES
        for version in self._versions:
            for program in self._runner.kernel.iptables_programs(version):
                wanted += [AcceptRule(program=program, match=match) for match in matches]
        if self._runner.kernel.has_firewalld():
            wanted += [TrustedInterface(interface=name) for name in firewalld.INTERFACES]
        return keyed(wanted)


def _split(state: ScopeState) -> tuple[dict[Key, KernelObject], dict[Key, KernelObject]]:
    """Split a state into our own objects and our entries in iptables and firewalld."""
    others: dict[Key, KernelObject] = {
        key: item for key, item in state.items() if isinstance(item, AcceptRule | TrustedInterface)
    }
    return {key: item for key, item in state.items() if key not in others}, others
