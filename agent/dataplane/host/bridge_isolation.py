"""Keeps containers with ``gw0`` away from Docker's bridges, like those on ``docker_gwbridge``.

Docker's own rules decide (:mod:`agent.dataplane.drivers.docker_isolation`), so new bridges are
covered at once, and the exceptions in ``DOCKER-USER`` apply.

Before version 27, Docker has no such rules for IPv6 by default. Its gateway bridge carries no IPv6,
but ``gw0`` does, so there a table of ours closes the bridges.
"""

from __future__ import annotations

from collections.abc import Iterable

from agent.dataplane.drivers import docker_isolation, iptables
from agent.dataplane.drivers.docker_isolation import DockerIsolation
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.plan import firewall
from agent.dataplane.plan.objects import (
    ISOLATION,
    IsolationRule,
    KernelObject,
    Key,
    keyed,
)
from swarm.errors import SwarmError
from swarm.linux.interface_names import DOCKER_BRIDGE


class BridgeIsolation:
    """Maintains the rules between outbound interfaces and Docker's bridges."""

    def __init__(self, runner: PlanRunner) -> None:
        self._runner = runner
        self._bridges: frozenset[str] | None = None  # the host's, if the IPv6 table depends on them

    def update(self, *, is_needed: bool = True) -> CheckResult:
        """Adapt the rules to Docker's, or remove them, and return the failures.

        Changes do not count as drift, because every start of dockerd causes some.
        """
        kernel = self._runner.kernel
        self._bridges = None
        try:
            ipv4 = kernel.docker_isolation(4)
            ipv6 = kernel.docker_isolation(6)
            wanted = self._objects(_used(ipv4), _used(ipv6)) if is_needed else {}
            observed = kernel.observe(ISOLATION, wanted)
        except SwarmError as error:
            return CheckResult(failures=(str(error),))
        for backend in (*ipv4, *ipv6):
            observed |= keyed(backend.rules)
        result = self._runner.repair(ISOLATION, wanted, observed, create_first=True)
        return CheckResult(failures=result.failures)

    def is_outdated(self) -> bool:
        """Return whether the rules depend on the host's bridges, and those have changed."""
        return self._bridges is not None and self._bridges != self._runner.kernel.bridges()

    def _objects(
        self, ipv4: list[DockerIsolation], ipv6: list[DockerIsolation]
    ) -> dict[Key, KernelObject]:
        kernel = self._runner.kernel
        wanted: list[KernelObject] = []
        matches = iptables.EXACT_MATCHES if kernel.shares_outbound_prefix() else iptables.MATCHES
        for backend in (*ipv4, *ipv6):
            for chain in docker_isolation.CHAINS:
                wanted.append(IsolationRule(program=backend.program, chain=chain, match=matches[0]))
        if ipv4 and not ipv6 and kernel.forwards(6):
            self._bridges = kernel.bridges()
            others = self._bridges.difference(*(backend.bridges for backend in ipv4))
            wanted.append(firewall.bridges_table())
            for name in others:
                if not DOCKER_BRIDGE.fullmatch(name):  # A starting dockerd has not listed it yet.
                    wanted.append(firewall.open_bridge(name))
        return keyed(wanted)


def _used(backends: Iterable[DockerIsolation]) -> list[DockerIsolation]:
    return [backend for backend in backends if backend.is_used]
