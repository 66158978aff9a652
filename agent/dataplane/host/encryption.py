"""Keeps the VXLAN packets of encrypted networks inside IPsec.

Two independent layers are in place for as long as any encrypted network has a device:

- IPsec policies block packets from the source ports of encrypted networks, unless a policy with
  higher priority encrypts them.
- nftables rules drop packets with an encrypted network's VNI outside IPsec, in both directions.

No plain text is sent even if keys or associations are missing, or the agent is down.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from agent.dataplane.kernel.ipsec_errors import RecentErrors
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import DataplaneSettings, IpsecKey, OverlayNetwork
from agent.dataplane.plan import examination, ipsec_keys, ipsec_rules
from agent.dataplane.plan.esp_handshake import Announcement
from agent.dataplane.plan.esp_link import Format, Link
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
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress


def peer_formats(
    *networks: WantedNetwork, vteps: Collection[IPAddress] | None = None
) -> set[tuple[bool, bool, IPAddress]]:
    """Return a set of (is alive, supports ESP in UDP, tunnel address) tuples for the peers.

    With ``vteps``, only those peers are considered.
    """
    return {
        (not endpoint.stale, endpoint.esp_in_udp, endpoint.vtep)
        for network in networks
        for endpoint in network.peers.examples(vteps)
    }


class Encryption:
    """Policies, associations and nftables rules for the encrypted networks of this node.

    Attributes:
        unfinished: the VNIs of networks whose router may differ from ``networks``, by id.
        socket: receives ESP in UDP while there are encrypted networks. ``KeyExchange`` closes it.
        wake: called when ``socket`` or ``due`` may have changed.
        exhausted_key: the Lamport time of the current key, if a link has nearly exhausted it.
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
        self._has_foreign_tunnels: bool | None = None  # None until it is first needed.
        self._underlay: tuple[int, str] | None = None
        self._state: dict[Key, KernelObject] = {}
        self._changing = threading.Lock()
        # The previous agent's objects stay until take_over, because its devices may be sending.
        self._inherited: frozenset[Key] | None = None
        self._peer_objects: dict[IPAddress, tuple[KernelObject, ...]] = {}
        self._collisions: tuple[str, ...] = ()
        self._links: dict[IPAddress, Link] = {}
        self._errors = RecentErrors()
        self.socket: socket.socket | None = None
        self.wake: Callable[[], object] = lambda: None
        self.exhausted_key: int | None = None

    # --- wanted state ------------------------------------------------------------------------

    def _encrypted(self, *more: WantedNetwork) -> tuple[set[int], dict[IPAddress, bool]]:
        """Return the encrypted networks' VNIs, and whether to use ESP in UDP with each peer.

        A host's records can disagree after an upgrade or downgrade. Records from a live agent win,
        because they are sorted last.
        """
        networks = [net for net in (*self._networks.values(), *more) if net.requested.encrypted]
        vnis = {vni for network in networks for vni in network.requested.vnis}
        peers = {
            peer: in_udp and self._settings.esp_in_udp
            for _, in_udp, peer in sorted(peer_formats(*networks))
        }
        return vnis.union(*self.unfinished.values()), peers

    def objects(self, vnis: set[int], peers: Mapping[IPAddress, bool]) -> dict[Key, KernelObject]:
        """Return the kernel objects that protect these VNIs and encrypt traffic to these peers."""
        self._set_links({peer for peer, in_udp in peers.items() if in_udp})
        if not vnis:
            return {}
        if self.socket is None and self._settings.esp_in_udp:
            self.socket = self._runner.kernel.open_esp_socket()
        objects = self._tables()
        for vni in vnis:
            objects |= keyed(ipsec_rules.encrypted_vni(vni))
        objects |= keyed(self._block_policies(peers))
        collisions: list[str] = []
        for peer in sorted(peers, key=lambda ip: ip.packed):
            for item in self._objects_for(peer):
                # Two peers may get the same SPI (on one node in 1,000, with 1,000 peers). If their
                # keys match, one association serves both. Otherwise the first peer keeps it.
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

    def _block_policies(self, peers: Iterable[IPAddress]) -> list[IpsecPolicy]:
        """Return the policies that block packets for which there is no association.

        One policy normally covers all destinations. The host's own tunnels may use the same ports,
        so if there are any, only the peers of encrypted networks are covered.
        """
        if self._has_foreign_tunnels is None:
            self._has_foreign_tunnels = bool(self._runner.kernel.foreign_tunnels())
        policy = ipsec_keys.block_policy(self._settings.port, self._settings.vtep.version)
        if self._has_foreign_tunnels:
            return [replace(policy, remote=peer) for peer in peers]
        return [policy]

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
        """Keep links to exactly these peers. A new link adopts the kernel's associations."""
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
            local = self._settings.source
            public = self._settings.vtep
            port = self._settings.port
            self._peer_objects[peer] = (
                *ipsec_keys.associations(local, peer, self._keyring, public),
                *ipsec_keys.encrypt_policy(local, peer, port, self._keyring, public),
            )
        return self._peer_objects[peer]

    def _objects_to_keep(self) -> dict[Key, KernelObject]:
        """Return the desired objects, plus existing ones that cannot safely be removed yet.

        Inherited objects are kept until :meth:`take_over`. Associations and their policies are kept
        until the keys are known. Blocking policies are kept while a router is unfinished, because
        it may still send to former peers.
        """
        wanted = self.objects(*self._encrypted())
        without_keys = self._keyring is None and bool(wanted)
        for key, item in self._state.items():
            if isinstance(item, IpsecPolicy) and item.spi is None:
                is_needed = bool(self.unfinished)
            elif isinstance(item, IpsecPolicy):
                is_needed = without_keys and item.spi != 0
            else:
                is_needed = without_keys and isinstance(item, SecurityAssociation)
            if is_needed or key in (self._inherited or ()):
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
        """Add missing IPsec objects and rules. Call before creating devices or routes to peers."""
        self._observe_once()
        underlay = self._underlay
        if underlay is None:
            self._observe_underlay()
        vnis, peers = self._encrypted(*new)
        try:
            self._change(self._state | self.objects(self._protected() | vnis, peers))
        except SwarmError:
            self._underlay = underlay  # the tables still refer to the old device
            raise

    def _protected(self) -> set[int]:
        return {int(item.value) for item in self._state.values() if isinstance(item, SetElement)}

    def keep_protecting(self, network_id: str, vnis: set[int]) -> None:
        """Keep the existing rules for a router's VNIs, wanted or not, until it is finished."""
        if protected := frozenset(vnis & self._protected()):
            self.unfinished[network_id] = protected.union(self.unfinished.get(network_id, ()))

    def reduce(self) -> None:
        """Remove unused IPsec objects and rules. Call after removing the devices and routes."""
        if self._inherited is None and not any(self._encrypted()):
            return  # this process never had an encrypted network
        self._observe_once()
        self._change(self._objects_to_keep())

    def _change(self, wanted: dict[Key, KernelObject]) -> None:
        with self._changing:
            with self._observing_after_failure():
                self._runner.change(ENCRYPTION, self._state, wanted, create_first=True)
            self._remember(wanted)

    @contextlib.contextmanager
    def protecting(self, vnis: Iterable[int]) -> Iterator[bool]:
        """Yield whether these VNIs are kept inside IPsec until the block ends.

        This is for the event loop's own packets, so it never waits for the worker thread.
        """
        if not self._changing.acquire(blocking=False):
            yield False
            return
        try:
            rules = (item for vni in vnis for item in ipsec_rules.encrypted_vni(vni))
            yield all(item.key in self._state for item in rules)
        finally:
            self._changing.release()

    def _remember(self, state: dict[Key, KernelObject]) -> None:
        self._state = state
        if self.socket is not None:
            if not state:
                self.socket = None
            self.wake()

    @contextlib.contextmanager
    def _observing_after_failure(self) -> Iterator[None]:
        """Reread the kernel's state if the block fails.

        A failed change cannot always be rolled back, because a negotiated key is installed only
        once.
        """
        try:
            yield
        except SwarmError:
            with contextlib.suppress(SwarmError):
                self._observe()
            self.wake()
            raise

    def set_keys(self, keys: Collection[IpsecKey], now: float) -> None:
        """Replace the cluster keys. New associations are in use before old ones are deleted."""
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
        """Allow the previous agent's objects to be removed, now that all networks are known."""
        self._observe()
        self._inherited = frozenset()

    def _observe(self) -> None:
        self._has_foreign_tunnels = None
        self._observe_underlay()
        observed = self._runner.kernel.observe(ENCRYPTION, self._tables())
        self._state = keyed(map(ipsec_rules.with_current_set, observed.values()))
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
        """Record that a peer has answered a probe shaped like ESP in UDP."""
        if peer in self._links and self._links[peer].format is Format.UPGRADING:
            self._links[peer].path_answered()
            self.wake()

    def exchange(self, received: Iterable[Announcement], now: float) -> Iterator[Announcement]:
        """Handle announcements and timers. Yield each outgoing one after updating the kernel."""
        ring = self._keyring or IpsecKeyring()
        for announcement in received:
            link = self._links.get(announcement.source)  # An unknown node will announce again.
            if link is None or announcement.destination != self._settings.vtep:
                continue
            with self._applying(announcement.source) as existing:
                reply, association = link.receive(announcement, ring, now, self._state)
                if association is not None:
                    self._runner.execute(ENCRYPTION, [Put(association)])
                    existing[association.key] = replace(association, key_material=None)
            if reply is not None:
                yield reply
        for peer, link in self._links.items():
            if link.due <= now:
                with self._applying(peer):
                    outgoing = link.poll(ring, now)
                yield from outgoing

    @contextlib.contextmanager
    def _applying(self, peer: IPAddress) -> Iterator[dict[Key, KernelObject]]:
        """Yield one link's kernel objects, and afterwards apply only that link's changes."""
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
        """Return the packet format in use for each peer on an encrypted network."""
        default = Format.DOCKER if self._keyring and self._keyring.live else Format.PENDING
        _, peers = self._encrypted()
        formats = dict.fromkeys(peers, default)
        for peer in formats.keys() & self._links.keys():
            formats[peer] = self._links[peer].format
        return formats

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
        self._renew_exhausted(observed.values())
        self._read_errors(now)
        return result + CheckResult(failures=self._collisions)

    def warnings(self, now: float) -> tuple[Problem, ...]:
        """Return the causes for which the kernel's IPsec has recently dropped many packets."""
        self._read_errors(now)
        return tuple(self._errors.problems())

    def _read_errors(self, now: float) -> None:
        if self._state:
            self._errors.add(now, self._runner.kernel.ipsec_errors())
        else:  # without encrypted networks, all drops concern other programs
            self._errors = RecentErrors()

    def _renew_exhausted(self, observed: Iterable[KernelObject]) -> None:
        """Request a new key before the 32-bit sequence numbers of Docker's format run out.

        If no key arrives in time, recreate the outbound association to restart its counter.
        """
        key = self._keyring.encrypting if self._keyring else None
        exhausted = None
        for item in observed:
            if not isinstance(item, SecurityAssociation) or item.packets < ipsec_keys.ROTATE_AFTER:
                continue
            wanted = self._state.get(item.key)
            material = wanted.key_material if isinstance(wanted, SecurityAssociation) else None
            if wanted and key and material and material.startswith(key.key):
                exhausted = key.lamport
                if item.outbound and item.packets >= ipsec_keys.RECREATE_AFTER:
                    self._runner.execute(ENCRYPTION, [Delete(item), Put(wanted)])
        self.exhausted_key = exhausted

    def examine(self, peer: IPAddress) -> tuple[tuple[DifferenceFacts, ...], tuple[KeyFacts, ...]]:
        """Return the kernel's differences from the desired state, and the keys for ``peer``."""
        wanted = self._objects_to_keep()
        observed = self._runner.kernel.observe(ENCRYPTION, wanted)
        differences = examination.explain(plan(wanted, observed, create_first=True), observed)
        return tuple(differences), tuple(examination.key_facts(peer, wanted, observed))

    def destroy(self) -> None:
        """Remove all our IPsec objects and rules, even inherited ones. The keyring is kept."""
        self.take_over()
        self._links.clear()
        self._change({})
        self.unfinished.clear()
