"""Keeps the VXLAN packets of encrypted networks inside IPsec.

Two independent layers protect them, from before the first device of an encrypted network exists until after the
last one is removed:

- An IPsec policy drops packets from the source ports of encrypted networks, unless another policy encrypts them.
- nftables rules drop packets with the VNI of an encrypted network outside IPsec, in both directions.

So nothing passes in clear text without keys, without an association for the peer, or without this process.
"""

from __future__ import annotations

from collections.abc import Collection

from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import DataplaneSettings, IpsecKey, OverlayNetwork
from agent.dataplane.plan import examination, firewall, ipsec_keys
from agent.dataplane.plan.ipsec_keys import IpsecKeyring
from agent.dataplane.plan.objects import (
    ENCRYPTION,
    IpsecPolicy,
    KernelObject,
    Key,
    SecurityAssociation,
    SetElement,
    keyed,
)
from agent.dataplane.plan.planner import plan
from agent.dataplane.plan.wanted import WantedNetwork, WantedNetworks
from swarm.errors import HostError, SwarmError
from swarm.facts import DifferenceFacts, KeyFacts
from swarm.ip import IPAddress


class Encryption:
    """Policies, associations and nftables rules for the encrypted networks of this node.

    Attributes:
        unfinished: the VNIs of networks whose router may differ from ``networks``, by id.
    """

    def __init__(
        self, settings: DataplaneSettings, runner: PlanRunner, networks: WantedNetworks
    ) -> None:
        self._networks = networks
        self.unfinished: dict[str, frozenset[int]] = {}
        self._settings = settings
        self._runner = runner
        self._keyring: IpsecKeyring | None = None
        self._supported = False
        self._underlay: tuple[int, str] | None = None
        self._state: dict[Key, KernelObject] = {}
        # Objects of an earlier process. They stay until take_over, because its devices may be sending.
        self._inherited: frozenset[Key] | None = None
        self._peer_objects: dict[IPAddress, tuple[KernelObject, ...]] = {}
        self._collisions: tuple[str, ...] = ()

    # --- wanted state ------------------------------------------------------------------------

    def _encrypted(self, *more: WantedNetwork) -> tuple[set[int], set[IPAddress]]:
        """Return the VNIs of the encrypted networks, and the tunnel endpoints of their nodes."""
        networks = [net for net in (*self._networks.values(), *more) if net.requested.encrypted]
        vnis = {vni for network in networks for vni in network.requested.vnis}
        peers = set[IPAddress]().union(*(network.vteps for network in networks))
        return vnis.union(*self.unfinished.values()), peers

    def objects(self, vnis: set[int], peers: set[IPAddress]) -> dict[Key, KernelObject]:
        """Return everything that these networks need; nothing without any."""
        if not vnis:
            return {}
        port, version = self._settings.port, self._settings.vtep.version
        objects = self._tables()
        for vni in vnis:
            objects |= keyed(firewall.encrypted_vni(vni))
        objects |= keyed([ipsec_keys.block_policy(port, version)])
        collisions: list[str] = []
        for peer in sorted(peers, key=lambda ip: ip.packed):
            for item in self._objects_for(peer):
                # Two peers may get the same SPI (one node in a thousand with a thousand peers). With the same
                # key, one association serves both; otherwise the first peer keeps it.
                first = objects.setdefault(item.key, item)
                if (
                    isinstance(first, SecurityAssociation)
                    and isinstance(item, SecurityAssociation)
                    and first.key_material != item.key_material
                ):
                    collisions.append(
                        f"two peers have the same SPI, so {peer} may not reach this node"
                    )
        self._collisions = tuple(collisions)
        return objects

    def _tables(self) -> dict[Key, KernelObject]:
        settings = self._settings
        translated = settings.behind_nat and settings.vtep.version == 4
        return keyed(firewall.ipsec_tables(settings.port, self._underlay, translated=translated))

    def _objects_for(self, peer: IPAddress) -> tuple[KernelObject, ...]:
        if self._keyring is None:
            return ()
        if peer not in self._peer_objects:
            local, public, port = self._settings.source, self._settings.vtep, self._settings.port
            self._peer_objects[peer] = (
                *ipsec_keys.associations(local, peer, self._keyring, public),
                *ipsec_keys.encrypt_policy(local, peer, port, self._keyring, public),
            )
        return self._peer_objects[peer]

    def _objects_to_keep(self) -> dict[Key, KernelObject]:
        """Return the wanted objects, and existing ones about which nothing is known yet.

        Before :meth:`take_over` these are all inherited ones; without keys, all that depend on keys.
        """
        wanted = self.objects(*self._encrypted())
        without_keys = self._keyring is None and bool(wanted)
        for key, item in self._state.items():
            depends_on_keys = isinstance(item, SecurityAssociation) or (
                isinstance(item, IpsecPolicy) and item.spi
            )
            if key in (self._inherited or ()) or (without_keys and depends_on_keys):
                wanted.setdefault(key, item)
        return wanted

    # --- changes -----------------------------------------------------------------------------

    def require_support(self, network: OverlayNetwork) -> None:
        """Raise HostError if this kernel cannot carry an encrypted network."""
        if not self._supported:
            try:
                self._runner.kernel.check_encryption_support()
            except HostError as error:
                raise HostError(f"network {network.name} is encrypted: {error}") from error
            self._supported = True

    def extend(self, *new: WantedNetwork) -> None:
        """Add what is missing, before anything that depends on it is created. Nothing is removed."""
        self._observe_once()
        if self._underlay is None:
            self._observe_underlay()
        protected = {
            int(item.value) for item in self._state.values() if isinstance(item, SetElement)
        }
        vnis, peers = self._encrypted(*new)
        self._change(self._state | self.objects(protected | vnis, peers))

    def reduce(self) -> None:
        """Remove what is no longer needed, after everything that depended on it was removed."""
        if self._inherited is None and not any(self._encrypted()):
            return  # this process never had an encrypted network
        self._observe_once()
        self._change(self._objects_to_keep())

    def _change(self, wanted: dict[Key, KernelObject]) -> None:
        self._runner.change(ENCRYPTION, self._state, wanted, create_first=True)
        self._state = wanted

    def set_keys(self, keys: Collection[IpsecKey], now: float) -> None:
        """Replace the keys: create new associations, then switch the policies, then delete old ones."""
        keyring = self._keyring or IpsecKeyring()
        self._set_keyring(keyring.rotated(keys, now))

    def _set_keyring(self, keyring: IpsecKeyring) -> None:
        before = self._keyring
        if keyring == before:
            return
        self._keyring = keyring
        self._peer_objects.clear()
        try:
            self._observe()
            self.reduce()
        except SwarmError:
            self._keyring = before
            self._peer_objects.clear()
            raise

    def take_over(self) -> None:
        """Manage everything that an earlier process left, because all wanted networks are known now."""
        self._observe()
        self._inherited = frozenset()

    def _observe(self) -> None:
        self._observe_underlay()
        self._state = self._runner.kernel.observe(ENCRYPTION, self._tables())
        if self._inherited is None:
            self._inherited = frozenset(self._state)

    def _observe_once(self) -> None:
        if self._inherited is None:
            self._observe()

    def _observe_underlay(self) -> None:
        link = self._runner.kernel.underlay()
        if link is not None and self._runner.kernel.has_egress_hook():
            self._underlay = link.index, link.name

    # --- check and removal -------------------------------------------------------------------

    def check(self, now: float) -> CheckResult:
        """Compare the kernel with the wanted state, and repair it."""
        if self._keyring is not None:
            self._set_keyring(self._keyring.expired(now))
        self._observe()
        wanted = self._objects_to_keep()
        result = self._runner.repair(ENCRYPTION, wanted, self._state, create_first=True)
        exhausted = [
            f"{item.packets} packets were sent to {item.destination} with the same key; after 2^32 "
            "the kernel stops sending: rotate the keys"
            for item in self._state.values()
            if isinstance(item, SecurityAssociation)
            and item.outbound
            and item.packets >= ipsec_keys.PACKET_WARNING
            and item.key in wanted
        ]
        self._state = wanted
        return result + CheckResult(failures=(*exhausted, *self._collisions))

    def examine(self, peer: IPAddress) -> tuple[tuple[DifferenceFacts, ...], tuple[KeyFacts, ...]]:
        """Return how the kernel differs from the wanted state, and the associations with a node."""
        wanted = self._objects_to_keep()
        observed = self._runner.kernel.observe(ENCRYPTION, wanted)
        differences = examination.explain(plan(wanted, observed, create_first=True), observed)
        return tuple(differences), tuple(examination.key_facts(peer, wanted, observed))

    def destroy(self) -> None:
        """Remove everything, whoever created it; the keys stay known."""
        self.take_over()
        self._change({})
        self.unfinished.clear()
