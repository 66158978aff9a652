"""Keeps the VXLAN packets of encrypted networks inside IPsec.

Two independent layers protect them, from before the first device of an encrypted network exists until after the
last one is removed:

- An IPsec policy drops packets from the source ports of encrypted networks, unless another policy encrypts them.
- nftables rules drop packets with the VNI of an encrypted network outside IPsec, in both directions.

So nothing passes in clear text without keys, without an association for the peer, or without this process.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import DataplaneSettings, IpsecKey, OverlayNetwork
from agent.dataplane.plan import examination, ipsec_keys, ipsec_rules
from agent.dataplane.plan.esp_link import Announcement, Format, Link
from agent.dataplane.plan.ipsec_keys import IpsecKeyring
from agent.dataplane.plan.objects import (
    ENCRYPTION,
    Delete,
    IpsecPolicy,
    KernelObject,
    Key,
    Put,
    SecurityAssociation,
    SetElement,
    keyed,
)
from agent.dataplane.plan.planner import plan
from agent.dataplane.plan.wanted import WantedNetwork, WantedNetworks
from swarm.errors import HostError, SwarmError
from swarm.reports.facts import DifferenceFacts, KeyFacts
from swarm.util.ip import IPAddress


def peer_formats(*networks: WantedNetwork) -> set[tuple[bool, bool, IPAddress]]:
    """Return what endpoints say about their nodes: is it alive, does it use ESP in UDP, and where."""
    return {
        (not endpoint.stale, endpoint.esp_in_udp, endpoint.vtep)
        for network in networks
        for endpoint in network.remote.values()
    }


class Encryption:
    """Policies, associations and nftables rules for the encrypted networks of this node.

    Attributes:
        unfinished: the VNIs of networks whose router may differ from ``networks``, by id.
        socket: receives ESP inside UDP while there are encrypted networks. Others close it.
        wake: called when ``socket`` or ``due`` may have changed.
        worn_key: the lamport time of the key that encrypts, if a link needs the next one soon.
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
        self._links: dict[IPAddress, Link] = {}
        self.socket: socket.socket | None = None
        self.wake: Callable[[], object] = lambda: None
        self.worn_key: int | None = None

    # --- wanted state ------------------------------------------------------------------------

    def _encrypted(self, *more: WantedNetwork) -> tuple[set[int], dict[IPAddress, bool]]:
        """Return the VNIs of the encrypted networks, and for each peer whether it gets ESP in UDP.

        A host's records disagree after its software has changed. Those of a live agent count most.
        """
        networks = [net for net in (*self._networks.values(), *more) if net.requested.encrypted]
        vnis = {vni for network in networks for vni in network.requested.vnis}
        peers = {
            peer: in_udp and self._settings.esp_in_udp
            for _, in_udp, peer in sorted(peer_formats(*networks))
        }
        return vnis.union(*self.unfinished.values()), peers

    def objects(self, vnis: set[int], peers: Mapping[IPAddress, bool]) -> dict[Key, KernelObject]:
        """Return everything that these networks need; nothing without any."""
        self._set_links({peer for peer, in_udp in peers.items() if in_udp})
        if not vnis:
            return {}
        if self.socket is None and self._settings.esp_in_udp:
            self.socket = self._runner.kernel.open_esp_socket()
        port, version = self._settings.port, self._settings.vtep.version
        objects = self._tables()
        for vni in vnis:
            objects |= keyed(ipsec_rules.encrypted_vni(vni))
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
        esp_socket = None
        if self.socket is not None:
            esp_socket = settings.source, self.socket.getsockname()[1]
        return keyed(
            ipsec_rules.ipsec_tables(
                settings.port, self._underlay, translated=translated, esp_socket=esp_socket
            )
        )

    def _set_links(self, peers: set[IPAddress]) -> None:
        """Have links to exactly these nodes. A new one continues with what the kernel has."""
        self._links = {peer: link for peer, link in self._links.items() if peer in peers}
        if self._keyring is None or len(peers) == len(self._links):
            return
        existing = defaultdict[IPAddress | None, list[KernelObject]](list)
        local = self._settings.source
        for item in self._state.values():
            if isinstance(item, IpsecPolicy) and item.local == local:
                existing[item.remote].append(item)
            elif isinstance(item, SecurityAssociation) and local in {item.source, item.destination}:
                existing[item.destination if item.outbound else item.source].append(item)
        for peer in peers - self._links.keys():
            link = self._links[peer] = Link(self._settings, peer, existing[peer], os.urandom)
            link.follow(self._keyring, self._state)

    def _objects_for(self, peer: IPAddress) -> tuple[KernelObject, ...]:
        if self._keyring is None:
            return ()
        if peer in self._links:
            return tuple(self._links[peer].objects(self._keyring))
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
        underlay = self._underlay
        if underlay is None:
            self._observe_underlay()
        protected = {
            int(item.value) for item in self._state.values() if isinstance(item, SetElement)
        }
        vnis, peers = self._encrypted(*new)
        try:
            self._change(self._state | self.objects(protected | vnis, peers))
        except SwarmError:
            self._underlay = underlay  # the tables are still those for it
            raise

    def reduce(self) -> None:
        """Remove what is no longer needed, after everything that depended on it was removed."""
        if self._inherited is None and not any(self._encrypted()):
            return  # this process never had an encrypted network
        self._observe_once()
        self._change(self._objects_to_keep())

    def _change(self, wanted: dict[Key, KernelObject]) -> None:
        with self._observing_after_failure():
            self._runner.change(ENCRYPTION, self._state, wanted, create_first=True)
        self._remember(wanted)

    def _remember(self, state: dict[Key, KernelObject]) -> None:
        self._state = state
        if self.socket is not None:
            if not state:
                self.socket = None
            self.wake()

    @contextlib.contextmanager
    def _observing_after_failure(self) -> Iterator[None]:
        """A failed change cannot always be undone: negotiated keys are used only once."""
        try:
            yield
        except SwarmError:
            with contextlib.suppress(SwarmError):
                self._observe()
            self.wake()
            raise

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
        for link in self._links.values():
            link.follow(self._keyring or IpsecKeyring(), self._state)

    def _observe_once(self) -> None:
        if self._inherited is None:
            self._observe()

    def _observe_underlay(self) -> None:
        link = self._runner.kernel.underlay()
        if link is not None and self._runner.kernel.has_egress_hook():
            self._underlay = link.index, link.name

    # --- ESP inside UDP ----------------------------------------------------------------------

    @property
    def due(self) -> float:
        """The monotonic time at which to call :meth:`exchange`, if nothing arrives before."""
        return min((link.due for link in self._links.values()), default=math.inf)

    def path_answered(self, peer: IPAddress) -> None:
        """Note that a node has answered a probe on the data path's port."""
        if peer in self._links and self._links[peer].format is Format.UPGRADING:
            self._links[peer].path_answered()
            self.wake()

    def exchange(self, received: Iterable[Announcement], now: float) -> Iterator[Announcement]:
        """Handle announcements and timers; yield our own, once the kernel has what they say."""
        ring = self._keyring or IpsecKeyring()
        for theirs in received:
            link = self._links.get(theirs.source)  # an unknown node repeats its announcement
            if link is None or theirs.destination != self._settings.vtep:
                continue
            with self._applying(theirs.source) as existing:
                reply, association = link.receive(theirs, ring, now, self._state)
                if association is not None:
                    self._runner.execute(ENCRYPTION, [Put(association)])
                    existing[association.key] = replace(association, key_material=None)
            if reply is not None:
                yield reply
        for peer, link in self._links.items():
            if link.due <= now:
                with self._applying(peer):
                    ours = link.poll(ring, now)
                yield from ours

    @contextlib.contextmanager
    def _applying(self, peer: IPAddress) -> Iterator[dict[Key, KernelObject]]:
        """Yield a link's existing objects, and apply its changes without a look at other peers."""
        keys = keyed(self._objects_for(peer))
        before = {key: self._state[key] for key in keys if key in self._state}
        with self._observing_after_failure():
            yield before
            after = keyed(self._objects_for(peer))
            self._runner.apply(ENCRYPTION, after, before, create_first=True)
        for key in before:
            self._state.pop(key, None)
        self._state |= after

    def formats(self) -> dict[IPAddress, Format]:
        """Return how packets are encrypted to each node that shares an encrypted network."""
        default = Format.DOCKER if self._keyring and self._keyring.live else Format.PENDING
        return {
            peer: self._links[peer].format if peer in self._links else default
            for peer in self._encrypted()[1]
        }

    # --- check and removal -------------------------------------------------------------------

    def check(self, now: float) -> CheckResult:
        """Compare the kernel with the wanted state, and repair it."""
        if self._keyring is not None:
            self._set_keyring(self._keyring.expired(now))
        self._observe()
        wanted = self._objects_to_keep()
        result = self._runner.repair(ENCRYPTION, wanted, self._state, create_first=True)
        observed = self._state
        self._remember(wanted)
        self._renew_worn(observed.values())
        return result + CheckResult(failures=self._collisions)

    def _renew_worn(self, observed: Iterable[KernelObject]) -> None:
        """Act before the 32-bit sequence numbers of Docker's format run out."""
        key, worn_key = self._keyring.encrypting if self._keyring else None, None
        for item in observed:
            if not isinstance(item, SecurityAssociation) or item.packets < ipsec_keys.ROTATE_AFTER:
                continue
            wanted = self._state.get(item.key)
            material = wanted.key_material if isinstance(wanted, SecurityAssociation) else None
            if wanted and key and material and material.startswith(key.key):
                worn_key = key.lamport
                if item.outbound and item.packets >= ipsec_keys.RECREATE_AFTER:
                    self._runner.execute(ENCRYPTION, [Delete(item), Put(wanted)])
        self.worn_key = worn_key

    def examine(self, peer: IPAddress) -> tuple[tuple[DifferenceFacts, ...], tuple[KeyFacts, ...]]:
        """Return how the kernel differs from the wanted state, and the associations with a node."""
        wanted = self._objects_to_keep()
        observed = self._runner.kernel.observe(ENCRYPTION, wanted)
        differences = examination.explain(plan(wanted, observed, create_first=True), observed)
        return tuple(differences), tuple(examination.key_facts(peer, wanted, observed))

    def destroy(self) -> None:
        """Remove everything, whoever created it; the keys stay known."""
        self.take_over()
        self._links.clear()
        self._change({})
        self.unfinished.clear()
