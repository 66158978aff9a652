"""Takes over from an agent that has encrypted in the host's namespace, without losing packets.

Compatibility with 0.12 and earlier. The takeover has two phases, and a new agent continues either:

1. :meth:`HostIpsec.move_devices` gives each router a VXLAN device in the IPsec namespace, and then
   deletes the old one. A temporary table relays their packets, so the host's associations still
   encrypt and decrypt them.
2. Each link negotiates new associations in the namespace, as for a new key. When the last one is
   done, :meth:`HostIpsec.remove` deletes the old associations, the relay and the old guards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from agent.dataplane import names
from agent.dataplane.kernel.runner import PlanRunner
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan import ipsec_rules
from agent.dataplane.plan.esp_keys import key_id
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.ipsec_keys import IpsecKeyring
from agent.dataplane.plan.ipsec_rules import FROM_NAMESPACE, IS_ENTERING, Wiring
from agent.dataplane.plan.matches import HAS_VNI, IP, IS_ESP_IN_UDP
from agent.dataplane.plan.objects import (
    HOST_IPSEC,
    Delete,
    IpsecPolicy,
    PlannedTable,
    Put,
    ScopeState,
    SecurityAssociation,
    SetElement,
    VxlanDevice,
)
from agent.dataplane.plan.planner import plan
from agent.dataplane.plan.probe_packet import PROBE_SPI
from agent.dataplane.plan.wanted import WantedNetwork
from agent.nft.table import Chain
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPAddress

_RELAYED: Final = "6f77:0"
"""The priority of a plain packet that the host must encrypt."""
_HOST_LAYERS: Final = range(3)
"""Our association may be inside up to two layers of the host's own IPsec."""


class HostIpsec:
    """An earlier agent's IPsec objects in the host's namespace.

    Attributes:
        is_searched: whether the host has been searched for them.
        is_moving: whether a router may still lack the device that a new association would need.
    """

    def __init__(self, settings: DataplaneSettings, runner: PlanRunner) -> None:
        self._settings = settings
        self._runner = runner
        self._objects: ScopeState = {}
        self.is_searched = self.is_moving = False

    @property
    def exists(self) -> bool:
        return bool(self._objects)

    @property
    def is_relaying(self) -> bool:
        tables = (item for item in self._objects.values() if isinstance(item, PlannedTable))
        return any(table.name == names.UPGRADE_TABLE for table in tables)

    def search(self) -> None:
        """Read the objects. Associations alone may be Docker's, which have the same ``reqid``."""
        found = self._runner.kernel.observe(HOST_IPSEC, {})
        is_ours = not all(isinstance(item, SecurityAssociation) for item in found.values())
        self._objects = found if is_ours else {}
        self.is_searched = True

    def move_devices(self, networks: Iterable[WantedNetwork], wiring: Wiring) -> None:
        """Replace the VXLAN devices whose sockets are on the host."""
        moving = [
            (network, devices)
            for network in networks
            if network.requested.encrypted and (devices := self._old_devices(network.router))
        ]
        if not moving:
            return
        relay = self._relay(wiring, receives=True)
        if not self.is_relaying:
            sending = self._relay(wiring, receives=False)
            self._runner.execute(HOST_IPSEC, [Put(sending)])
            relay = replace(relay, previous=sending.definition)
        for network, devices in moving:
            self._runner.execute(network.router, [Put(_receiving_table(devices))])
            self._add_devices(network)
        self._runner.kernel.run(HOST_IPSEC, _let_copies_pass)
        self._runner.execute(HOST_IPSEC, [Put(relay)])
        self.search()
        for network, devices in moving:
            observed = self._runner.kernel.observe(network.router, {})
            old = [observed[VxlanDevice, device] for device in devices]
            self._runner.execute(network.router, list(map(Delete, (_receiving_table(()), *old))))

    def _old_devices(self, router: str) -> set[str]:
        return self._runner.kernel.watch_router(router).encrypted_on_host

    def _add_devices(self, network: WantedNetwork) -> None:
        """Create a router's new devices, and send through them."""
        wanted = network.objects()
        observed = self._runner.kernel.observe(network.router, wanted)
        devices = set(network.requested.devices)
        operations = []
        for operation in plan(wanted, observed, create_first=True):
            item = operation.object
            is_needed = item.ifname in devices or isinstance(item, PlannedTable | SetElement)
            if is_needed and isinstance(operation, Put):
                operations.append(operation)
        self._runner.execute(network.router, operations)

    def _relay(self, wiring: Wiring, *, receives: bool) -> PlannedTable:
        port = self._settings.port
        is_vxlan = f"{HAS_VNI} udp dport {port}"
        is_relayed = f"meta priority {_RELAYED} {is_vxlan}"
        plain = [f"{FROM_NAMESPACE} {is_vxlan} meta priority set {_RELAYED} goto send"]
        guard = (f"{is_relayed} ipsec out reqid {names.IPSEC_REQID} accept", f"{is_relayed} drop")
        received = []
        if receives:
            for layer in _HOST_LAYERS:
                decrypted = f"ipsec in spnum {layer} reqid {names.IPSEC_REQID}"
                plain.append(f"{decrypted} udp dport {port} goto receive")
        if receives and self._settings.esp_in_udp:
            spis = {PROBE_SPI, *(item.spi for item in self._associations() if not item.outbound)}
            is_new = f"@th,64,32 != {{ {', '.join(map(str, sorted(spis)))} }}"
            received.append(f"{IS_ESP_IN_UDP} udp dport {port} {is_new} goto receive-udp")
        chains = {
            # Before connection tracking. The sum that it leaves in a decrypted packet would be
            # wrong after the link, and the namespace would drop the packet as damaged.
            "prerouting": Chain("prerouting priority -351", tuple(plain)),
            "postrouting": Chain("postrouting priority 299", guard),
            # Before the old table, which passes all ESP in UDP to the host's socket.
            "input": Chain("input priority 499", tuple(received)),
            **ipsec_rules.passing_chains(wiring),
        }
        return build_table(IP[wiring.version], names.UPGRADE_TABLE, chains)

    def _associations(self, peer: IPAddress | None = None) -> Iterator[SecurityAssociation]:
        for item in self._objects.values():
            if not isinstance(item, SecurityAssociation):
                continue
            if peer is None or peer in {item.source, item.destination}:
                yield item

    def docker_format(self, peer: IPAddress) -> list[SecurityAssociation]:
        """Return the associations with a peer if they show that ESP in UDP is still untested."""
        associations = list(self._associations(peer))
        return [] if any(item.udp_port for item in associations) else associations

    def sending(self, peer: IPAddress) -> SecurityAssociation | None:
        """Return the association for ESP in UDP that encrypts the packets to a peer, if any."""
        policies = (item for item in self._objects.values() if isinstance(item, IpsecPolicy))
        spis = {policy.spi for policy in policies if policy.remote == peer}
        outbound = (item for item in self._associations(peer) if item.outbound and item.udp_port)
        return next((item for item in outbound if item.spi in spis), None)

    def serves(self, peer: IPAddress, ring: IpsecKeyring) -> bool:
        """Return whether the host still carries the traffic to a peer, with a valid key."""
        valid_ids = {key_id(key) for key in ring.decrypting}
        associations = self._associations(peer) if self.is_relaying else ()
        return any(item.key_id in valid_ids for item in associations)

    def has_devices(self) -> bool:
        """Return whether a router still has a device that needs the old guards."""
        return any(map(self._old_devices, self._runner.kernel.routers()))

    def remove(self) -> None:
        """Delete the objects, the associations before the guards."""
        self.search()
        self._runner.apply(HOST_IPSEC, {}, self._objects)
        self._objects = {}


def _receiving_table(devices: Iterable[str]) -> PlannedTable:
    """Return a table with which old devices go on receiving after the router's own has moved."""
    rules = ("meta pkttype other meta pkttype set host",)
    chains = {name: Chain(f'ingress device "{name}" priority 1', rules) for name in devices}
    return build_table("netdev", names.UPGRADE_TABLE, chains)


def _let_copies_pass(nft: Nftables) -> None:
    """Keep the old guard from dropping the decrypted packets on their way into the namespace."""
    table = f"inet {names.HOST_IPSEC_TABLE}"
    for item in nft.list_table(*table.split()) or ():
        if item.get("chain", {}).get("hook") == "postrouting":
            nft.run(
                f'insert rule {table} {item["chain"]["name"]} oifname "lo" {IS_ENTERING} accept'
            )
