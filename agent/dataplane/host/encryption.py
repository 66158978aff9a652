"""Manages the IPsec policies and associations of encrypted networks, in the IPsec namespace.

Nothing here has to prevent plain text: the networks' VXLAN devices send and receive only in that
namespace, and only ESP leaves or enters it (:mod:`agent.dataplane.plan.ipsec_rules`).
"""

from __future__ import annotations

import contextlib
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace

from agent.dataplane.host.ipsec_namespace import IpsecNamespace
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
    """The IPsec namespace and its policies and associations, while there are encrypted networks.

    Attributes:
        namespace: that namespace.
        wake: called when the ESP socket or ``due`` may have changed.
        exhausted_key: the Lamport time of the current key, if a link has nearly exhausted it.
    """

    def __init__(
        self, settings: DataplaneSettings, runner: PlanRunner, networks: WantedNetworks
    ) -> None:
        self._networks = networks
        self._settings = settings
        self._runner = runner
        self._version = settings.vtep.version
        self._keyring: IpsecKeyring | None = None
        self._supported = False
        self.namespace = IpsecNamespace(settings, runner)
        self._state: dict[Key, KernelObject] = {}
        # The previous agent's objects stay until take_over, because its devices may be sending.
        self._inherited: frozenset[Key] | None = None
        self._peer_objects: dict[IPAddress, tuple[KernelObject, ...]] = {}
        self._collisions: tuple[str, ...] = ()
        self._links: dict[IPAddress, Link] = {}
        self._errors = RecentErrors()
        self._received = Counter[IPAddress]()
        self._counted: dict[Key, int] = {}  # each association's share of ``_received``
        self.wake: Callable[[], object] = lambda: None
        self.exhausted_key: int | None = None

    # --- wanted state ------------------------------------------------------------------------

    def _wanted(self, *more: WantedNetwork) -> dict[Key, KernelObject]:
        """Return the kernel objects for this node's encrypted networks, and for ``more``."""
        networks = [net for net in (*self._networks.values(), *more) if net.requested.encrypted]
        peers = self._peers(networks)
        self._set_links({peer for peer, in_udp in peers.items() if in_udp})
        if not networks:
            return {}
        objects = self.namespace.host_objects()
        # The host would drop these packets anyway, but this way they are counted.
        objects |= keyed([ipsec_keys.block_policy(self._settings.port, self._version)])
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

    def _peers(self, networks: Iterable[WantedNetwork]) -> dict[IPAddress, bool]:
        """Return whether to use ESP in UDP with each peer on the encrypted ones of ``networks``.

        A host's records can disagree after it has changed that setting, or has replaced Docker
        Swarm. Records from a live agent win, because they are sorted last.
        """
        formats = peer_formats(*(network for network in networks if network.requested.encrypted))
        return {peer: in_udp and self._settings.esp_in_udp for _, in_udp, peer in sorted(formats)}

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
            link = Link(self._settings, peer, existing[peer], os.urandom)
            self._links[peer] = link
            link.follow(self._keyring, self._state)

    def _objects_for(self, peer: IPAddress) -> Iterator[KernelObject]:
        for item in self._ipsec_objects(peer):
            yield item
            if isinstance(item, SecurityAssociation) and not (item.outbound or item.udp_port):
                yield ipsec_rules.inbound_spi(self._version, item.spi)

    def _ipsec_objects(self, peer: IPAddress) -> Iterable[KernelObject]:
        if self._keyring is None:
            return ()
        if peer in self._links:
            return self._links[peer].objects(self._keyring)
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

        Inherited objects are kept until :meth:`take_over`. Associations and what goes with them are
        kept until the keys are known.
        """
        wanted = self._wanted()
        without_keys = self._keyring is None and bool(wanted)
        for key, item in self._state.items():
            if isinstance(item, IpsecPolicy):
                is_needed = without_keys and bool(item.spi)
            else:
                is_needed = without_keys and isinstance(item, SecurityAssociation | SetElement)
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

    def open(self) -> None:
        """Set the namespace up, unless this agent has done so."""
        if self.namespace.wiring is None:
            if self._inherited is None:  # This lets reduce() clean up after a failure.
                self._observe()
            self.namespace.set_up()
            self._observe()
            self.wake()

    def extend(self, *new: WantedNetwork) -> None:
        """Add the missing objects. Call before creating devices or routes to peers."""
        self.open()
        self._change(self._state | self._wanted(*new))

    def reduce(self) -> None:
        """Remove the unused objects, and with the last encrypted network, the namespace."""
        if self._inherited is not None:  # Otherwise, this process never had an encrypted network.
            self._change(self._objects_to_keep())

    def _change(self, wanted: dict[Key, KernelObject]) -> None:
        with self._observing_after_failure():
            self._runner.change(ENCRYPTION, self._state, wanted, create_first=True)
        self._remember(wanted)

    def _remember(self, state: dict[Key, KernelObject]) -> None:
        self._state = state
        was_open = bool(self.namespace.wiring or self.namespace.socket)
        if not state:
            self.namespace.remove()
        if was_open:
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
        self._state = self._runner.kernel.observe(ENCRYPTION, self.namespace.host_objects())
        if self._inherited is None:
            self._inherited = frozenset(self._state)
        for link in self._links.values():
            link.follow(self._keyring or IpsecKeyring(), self._state)
        self._count(self._state.values())

    def _count(self, observed: Iterable[KernelObject]) -> None:
        """Add what the inbound associations have decrypted since the last call."""
        counted = {}
        for item in observed:
            if isinstance(item, SecurityAssociation) and not item.outbound:
                before = self._counted.get(item.key, 0)
                self._received[item.source] += item.size - (before if before <= item.size else 0)
                counted[item.key] = item.size
        self._counted = counted
        if not counted:
            self._received.clear()

    def received_bytes(self) -> Counter[IPAddress]:
        """Return the bytes decrypted from each node. The host's counters do not see them."""
        if self.namespace.wiring is not None:
            self._count(self._runner.kernel.associations())
        return self._received.copy()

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
        formats = dict.fromkeys(self._peers(self._networks.values()), default)
        for peer in formats.keys() & self._links.keys():
            formats[peer] = self._links[peer].format
        return formats

    # --- check and removal -------------------------------------------------------------------

    def check(self, now: float) -> CheckResult:
        """Compare the kernel with the wanted state, and repair it."""
        if self._keyring is not None:
            self._set_keyring(self._keyring.expired(now))
        result = CheckResult()
        if self.namespace.wiring is not None:
            result = CheckResult(drift=self.namespace.set_up())
        self._observe()
        wanted = self._objects_to_keep()
        result += self._runner.repair(ENCRYPTION, wanted, self._state, create_first=True)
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
        differences = [
            *examination.explain(plan(wanted, observed, create_first=True), observed),
            *examination.explain_ipsec_namespace(*self.namespace.differences()),
        ]
        return tuple(differences), tuple(examination.key_facts(peer, wanted, observed))

    def destroy(self) -> None:
        """Remove all our IPsec objects and rules, even inherited ones. The keyring is kept."""
        self.take_over()
        self._links.clear()
        self._change({})
