"""Lets the host forward container traffic alongside its other firewalls.

Whether the host routes for others must not depend on the agent. If forwarding is off, the agent
turns it on with a value of its own (:data:`~agent.linux.forwarding.RESTRICTED`), and
drops all forwarded packets except ours. Once the operator, Docker or another program writes 1, the
table goes away, and the host is as it would be had they come first.

The bridges of engines and virtual machines are exempt, as are all that appear while no agent runs.
They may send packets, and receive replies and connections to published ports.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

import structlog

from agent.dataplane.drivers import firewalld, iptables
from agent.dataplane.host.bridge_isolation import BridgeIsolation
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.names import FORWARD_TABLE, HOST_SCOPE
from agent.dataplane.plan import firewall
from agent.dataplane.plan.objects import (
    FORWARDING,
    AcceptRule,
    HostForwarding,
    KernelObject,
    Key,
    ScopeState,
    TrustedInterface,
    keyed,
)
from agent.linux.forwarding import SYSCTLS
from swarm.errors import SwarmError
from swarm.linux.interface_names import is_guest_interface
from swarm.reports.problems import Problem

log = structlog.get_logger(component="agent.dataplane")


class ForwardingControl:
    """Switches the host's forwarding on and off."""

    def __init__(self, runner: PlanRunner) -> None:
        self._runner = runner
        self.isolation = BridgeIsolation(runner)
        self._versions: frozenset[int] = frozenset()
        self._shared: set[int] = set()  # IP versions for which others have turned forwarding on
        self._bridges: frozenset[str] | None = None  # the host's own, if the table lists them

    def enable(self, versions: Collection[int]) -> None:
        """Enable forwarding of container traffic for the given IP versions.

        Raises:
            HostError: the kernel refused.
        """
        if self._versions.issuperset(versions):
            return
        kernel = self._runner.kernel
        before = self._versions
        self._versions |= frozenset(versions)
        wanted = self.objects()
        own, others = _split(wanted)
        try:
            observed_own, observed_others = _split(kernel.observe(FORWARDING, wanted))
            self._runner.apply(FORWARDING, own, observed_own)
        except SwarmError:
            self._versions = before
            raise
        # An error in another firewall must not block containers. The next check reports it.
        self._runner.repair(FORWARDING, others, observed_others)
        self.isolation.update()

    def disable(self) -> None:
        """Restore the original forwarding setting, unless our links or others need it."""
        kernel = self._runner.kernel
        if kernel.needs_forwarding():
            return
        self._versions = frozenset({4, 6})  # an earlier agent may have enabled both
        wanted = self.objects()
        # Even if the kernel refuses below, the next `enable` must start again.
        self._versions = frozenset()
        self._bridges = None
        observed = kernel.observe(FORWARDING, wanted)
        removed = [item for item in observed.values() if not isinstance(item, HostForwarding)]
        removed += [HostForwarding(version=version) for version in self._closed()]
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
        before = self._shared, self._bridges
        wanted = self.objects()
        observed = self._runner.kernel.observe(FORWARDING, wanted)
        result = self._runner.repair(FORWARDING, wanted, observed)
        if before != (self._shared, self._bridges):  # Following the host is no drift.
            result = replace(result, drift=0)
        return result + self.isolation.update()

    def is_outdated(self) -> bool:
        """Return whether the rules depend on the host's bridges, and those have changed."""
        has_others = self._bridges is not None and self._bridges != self._own_bridges()
        return has_others or self.isolation.is_outdated()

    def warnings(self) -> tuple[Problem, ...]:
        """Return a problem for each IP version in which our table has dropped others' packets."""
        listing = self._runner.kernel.run(
            HOST_SCOPE, lambda nft: nft.list_table("inet", FORWARD_TABLE)
        )
        problems = []
        for version in sorted(firewall.dropping_versions(listing or [])):
            setting = SYSCTLS[version].replace("/", ".")
            problem = Problem(
                text=f"forwarding is on only for containers, so the table {FORWARD_TABLE} has"
                f" dropped other IPv{version} packets",
                remedy=f"if this host should route, set {setting}=1 in /etc/sysctl.d, and run"
                " 'sysctl --system'",
            )
            problems.append(problem)
        return tuple(problems)

    def _closed(self) -> set[int]:
        """Return the IP versions that the host forwards, or is about to, only for the agent."""
        kernel = self._runner.kernel
        self._shared = set(filter(kernel.forwards_for_others, SYSCTLS))
        forwarded = {*self._versions, *filter(kernel.forwards, SYSCTLS)}
        return forwarded - self._shared

    def _own_bridges(self) -> frozenset[str]:
        """Return the bridges that lead to other hosts, and that a rule can name."""
        bridges = self._runner.kernel.bridges()
        return frozenset(name for name in bridges if not (is_guest_interface(name) or '"' in name))

    def objects(self) -> dict[Key, KernelObject]:
        closed = self._closed()
        wanted: list[KernelObject] = [
            HostForwarding(version=version, is_restricted=version not in self._shared)
            for version in self._versions
        ]
        self._bridges = self._own_bridges() if closed else None
        if self._bridges is not None:
            wanted.append(firewall.closed_table(closed, self._bridges))
            wanted += map(firewall.own_bridge, self._bridges)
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
