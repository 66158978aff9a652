"""Maintains the namespace in which encrypted networks are encrypted, apart from IPsec itself."""

from __future__ import annotations

import socket

from agent.dataplane.kernel.runner import PlanRunner
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.mtu import ETHERNET_MTU
from agent.dataplane.names import IPSEC_SCOPE
from agent.dataplane.plan import ipsec_rules
from agent.dataplane.plan.ipsec_rules import Wiring
from agent.dataplane.plan.objects import KernelObject, Key, Operation, ScopeState, keyed
from agent.dataplane.plan.planner import plan


class IpsecNamespace:
    """The namespace, its link to the host, and its ESP socket.

    Attributes:
        wiring: None until this agent has set it up, and after its removal.
        socket: receives ESP in UDP. ``KeyExchange`` supplies an inherited one, and closes it.
        serial: counts how often it has been opened, so that its users can renew their sockets.
    """

    def __init__(self, settings: DataplaneSettings, runner: PlanRunner) -> None:
        self._settings = settings
        self._runner = runner
        self._mtu = ETHERNET_MTU
        self._wanted: ScopeState = {}
        self.wiring: Wiring | None = None
        self.socket: socket.socket | None = None
        self.serial = 0

    def set_up(self) -> int:
        """Create or repair it, and return the number of changes."""
        kernel = self._runner.kernel
        underlay = kernel.underlay()
        source_routed = None
        if underlay is not None:
            self._mtu = underlay.mtu
            if kernel.has_source_routing():
                source_routed = underlay.index, underlay.name
        link, changes = kernel.open_ipsec_namespace(self._mtu)
        self._runner.operations += changes
        wiring = Wiring(
            settings=self._settings,
            link=link,
            can_rewrite=kernel.can_rewrite_headers(),
            can_log=kernel.can_log_packets(),
            source_routed=source_routed,
        )
        self._wanted = keyed(ipsec_rules.namespace_objects(wiring))
        operations, _ = self.differences()
        self._runner.execute(IPSEC_SCOPE, operations)
        if self.wiring is None:
            self.socket = kernel.open_ipsec_sockets(self.socket)
            self.serial += 1
        self.wiring = wiring
        return changes + len(operations)

    def differences(self) -> tuple[tuple[Operation, ...], ScopeState]:
        """Return the operations that its inside needs, and the state that they start from."""
        observed = self._runner.kernel.observe(IPSEC_SCOPE, self._wanted) if self._wanted else {}
        return plan(self._wanted, observed), observed

    def host_objects(self) -> dict[Key, KernelObject]:
        """Return what the host needs to pass its packets on."""
        return keyed(ipsec_rules.host_objects(self.wiring)) if self.wiring else {}

    def remove(self) -> None:
        """Remove it, if it exists. The kernel then deletes any VXLAN devices that still use it."""
        self.wiring = self.socket = None
        self._wanted = {}
        self._runner.kernel.remove_ipsec_namespace()
