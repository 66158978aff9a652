"""Tracks each service's backends and their shares of new connections. This module does no I/O.

A service is identified by its *frontend*: a virtual address, or a published port of this host. It
has a list of *slots*, which new connections take in turn. If all weights are equal, a backend has
one slot, and keeps it while others come and go, so that few rules change.

With session affinity the client's address is hashed to one of :data:`BUCKETS` slots instead. Every
node computes the same slots, and few clients have to move when a backend is added or removed.

Source: Eisenbud et al., "Maglev" (NSDI 2016), section 3.4, with weights.
"""

from __future__ import annotations

import hashlib
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from agent.balancer.slots import Share, SlotList, interleave
from agent.dataplane import PathState
from agent.gossip.records import EndpointRecord
from swarm.settings.balancing import MAX_WEIGHT, Balancing
from swarm.util.ip import IPAddress

LINGER: Final = 60.0
"""Seconds that a service refuses connections after its last backend was removed."""

MAX_SLOTS: Final = 4096
"""Maximum length of a service's backend list, in which a backend repeats by its weight.

This limits the number of nftables elements that a malicious gossip record can create.
"""

BUCKETS: Final = 1021
"""Number of hash buckets for a service with session affinity.

With 64 backends, their shares differ by a few percent.
"""

PREFERRED, OTHERS, SILENT, UNREACHABLE = 0, 1, 2, 3
"""Priority tiers of backends. Only the lowest tier that has a backend gets new connections.

``SILENT`` is for backends whose agent gossip has lost, and ``UNREACHABLE`` for those whose node
does not answer liveness probes.
"""

_AFTER_HEALTHY: Final = UNREACHABLE + 1
"""Added to the tier of a starting backend, so that even an unreachable healthy one precedes it."""


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A published port of this host in one IP version, on all addresses or only on one."""

    version: int
    protocol: str
    number: int
    address: IPAddress | None = None

    def __hash__(self) -> int:
        # Hashing an address object is slow, and a range has thousands of ports.
        return hash((self.version, self.protocol, self.number, int(self.address or 0)))

    def __str__(self) -> str:
        prefix = "" if self.address is None else f"{self.address} . "
        return f"{prefix}{self.protocol} . {self.number}"


@dataclass(frozen=True, slots=True)
class PortTarget:
    """The address and port to which a published port's connections are forwarded."""

    ip: IPAddress
    port: int

    def __str__(self) -> str:
        return f"{self.ip} . {self.port}"


Frontend = IPAddress | PublishedPort
"""The virtual address or published port that clients use. ``str()`` gives its nftables syntax."""
Target = IPAddress | PortTarget
"""The address to which connections are forwarded. ``str()`` gives its nftables syntax."""


def address_of(target: Target) -> IPAddress:
    return target.ip if isinstance(target, PortTarget) else target


@dataclass(frozen=True, slots=True, kw_only=True)
class Backend:
    """A destination for connections to a service's virtual address or published port.

    Attributes:
        frontend: the virtual address or published port that clients connect to.
        target: the destination of their connections, in the same IP version.
        serving: whether the backend gets new connections. False while its task shuts down.
        starting: whether its task is not ready yet. It is unused while another one is.
        tier: the backend's priority. It is unused while a backend of a lower tier is serving.
        lost: whether its node has been unreachable for too long to keep clients waiting.
        weight: its share of the connections, up to :data:`swarm.settings.balancing.MAX_WEIGHT`.
        sticky: whether the service has session affinity.
        has_buckets: whether session affinity uses :data:`BUCKETS` slots. Otherwise each target has
            one, and most clients move when the targets change.
        in_turn: whether connections take the slots in turn. Otherwise they take a random one,
            which needs no nftables chain for each frontend.
        released: whether the backend only preserves established connections. A frontend that has
            no other backends neither translates nor refuses new ones.
        local: whether the target is on this node, where other nodes' connections reach it too.
        gateway: the gateway of the target's subnet, if the target is on this node. It becomes the
            source address of hairpin connections, because the target would drop packets from its
            own address.
    """

    frontend: Frontend
    target: Target
    serving: bool = True
    starting: bool = False
    tier: int = PREFERRED
    lost: bool = False
    weight: int = 1
    sticky: bool = False
    has_buckets: bool = True
    in_turn: bool = True
    released: bool = False
    local: bool = False
    gateway: IPAddress | None = None


def backend_of_record(
    record: EndpointRecord,
    frontend: Frontend,
    target: Target,
    *,
    local: bool,
    silent: bool = False,
    path_state: PathState = PathState.REACHABLE,
    gateway: IPAddress | None = None,
) -> Backend:
    """Build a backend from an endpoint's gossip record.

    ``local`` means that the endpoint is on this node, and ``silent`` that gossip has lost its
    node's agent.
    """
    balancing = record.balancing or Balancing()
    if path_state is not PathState.REACHABLE:
        tier = UNREACHABLE
    elif silent:
        tier = SILENT
    elif balancing.prefer_local and not local:
        tier = OTHERS
    else:
        tier = PREFERRED
    return Backend(
        frontend=frontend,
        target=target,
        serving=record.fallback or not record.service_disabled,
        starting=record.fallback,
        tier=tier,
        lost=path_state is PathState.LOST,
        weight=balancing.weight,
        sticky=balancing.sticky,
        local=local,
        gateway=gateway,
    )


@dataclass(frozen=True, slots=True)
class Slots:
    """The list of targets from which one is chosen for each new connection.

    With ``sticky``, a hash of the client's address decides. Otherwise the targets are chosen
    ``in_turn``, or at random.
    """

    targets: tuple[Target, ...] = ()
    sticky: bool = False
    in_turn: bool = True


@dataclass(slots=True)
class _Shares:
    """A service's slots, and the number of its backends that have each of four properties."""

    slots: SlotList[Target] = field(default_factory=SlotList)
    released: int = 0
    sticky: int = 0
    without_buckets: int = 0
    at_random: int = 0

    def add(self, key: str, backend: Backend) -> None:
        self._count(backend, 1)
        if backend.serving:
            tier = backend.tier + _AFTER_HEALTHY * backend.starting
            share = Share(tier, min(backend.weight, MAX_WEIGHT))
            self.slots.put(key, backend.target, share)

    def remove(self, key: str, backend: Backend) -> None:
        self._count(backend, -1)
        self.slots.put(key, backend.target, None)

    def _count(self, backend: Backend, step: int) -> None:
        self.released += step * backend.released
        self.sticky += step * backend.sticky
        self.without_buckets += step * (not backend.has_buckets)
        self.at_random += step * (not backend.in_turn)


class BackendTable:
    """The backends of one network's services, or of this host's published ports.

    Attributes:
        changed: frontends whose slots may have changed. The caller clears this set.
        removed: targets that no service uses any more. The caller clears this set.
        gateways: the subnet gateway of each target on this node.
        untracked: addresses that may have connections of which the kernel's sets of used backends
            know nothing; see :mod:`agent.balancer.usage`.
    """

    def __init__(self) -> None:
        self.changed: set[Frontend] = set()
        self.removed: set[Target] = set()
        self.gateways: dict[Target, IPAddress] = {}
        self.untracked: set[IPAddress] = set()
        self._backends: dict[str, Backend] = {}
        self._services: dict[Frontend, dict[str, Backend]] = {}
        self._shares: dict[Frontend, _Shares] = {}
        self._expiry: dict[Frontend, float] = {}
        self._uses: Counter[Target] = Counter()
        self._addresses: Counter[IPAddress] = Counter()
        self._unresponsive: dict[str, Backend] = {}

    @property
    def frontends(self) -> Iterable[Frontend]:
        """All services, including those that refuse connections because they have no backend."""
        return self._services.keys()

    @property
    def addresses(self) -> Collection[IPAddress]:
        """The addresses of all backends."""
        return self._addresses.keys()

    def lose_history(self, others: Iterable[Target]) -> None:
        """Count all present and removed targets, and ``others``, as :attr:`untracked`."""
        self.untracked.update(self._addresses, map(address_of, (*self.removed, *others)))

    def put(self, key: str, backend: Backend, now: float) -> None:
        """Add or replace a backend. Several backends may share a target."""
        if self._backends.get(key) == backend:
            return
        self.remove(key, now)
        self._backends[key] = backend
        self._services.setdefault(backend.frontend, {})[key] = backend
        self._expiry.pop(backend.frontend, None)
        if shares := self._shares.get(backend.frontend):
            shares.add(key, backend)
        self._uses[backend.target] += 1
        self._addresses[address_of(backend.target)] += 1
        if backend.local:
            self.untracked.add(address_of(backend.target))
        if backend.tier >= SILENT:
            self._unresponsive[key] = backend
        if backend.gateway is not None:
            self.gateways[backend.target] = backend.gateway
        target = backend.target
        if not isinstance(target, PortTarget) and target in self._expiry:
            self._remove_service(target)  # This backend now has the service's address.
        self.removed.discard(backend.target)
        self.changed.add(backend.frontend)

    def remove(self, key: str, now: float, linger: float = LINGER) -> None:
        """Remove a backend, if there is one with this key.

        The service refuses connections for ``linger`` seconds if it was the last one.
        """
        backend = self._backends.pop(key, None)
        if backend is None:
            return
        others = self._services[backend.frontend]
        del others[key]
        self._unresponsive.pop(key, None)
        if not others:
            self._expiry[backend.frontend] = now + linger
        if shares := self._shares.get(backend.frontend):
            shares.remove(key, backend)
        address = address_of(backend.target)
        self._addresses[address] -= 1
        if not self._addresses[address]:
            del self._addresses[address]
        self._uses[backend.target] -= 1
        if not self._uses[backend.target]:
            del self._uses[backend.target]
            self.gateways.pop(backend.target, None)
            self.removed.add(backend.target)
        self.changed.add(backend.frontend)

    def linger(self, frontend: Frontend, now: float) -> None:
        """Make an unknown service refuse connections for :data:`LINGER` seconds."""
        if frontend not in self._services:
            self._services[frontend] = {}
            self._expiry[frontend] = now + LINGER
            self.changed.add(frontend)

    def expire(self, now: float) -> None:
        """Remove services that have had no backend for :data:`LINGER` seconds."""
        expired = [frontend for frontend, expiry in self._expiry.items() if expiry <= now]
        for frontend in expired:
            self._remove_service(frontend)

    def next_expiry(self) -> float | None:
        return min(self._expiry.values(), default=None)

    def _remove_service(self, frontend: Frontend) -> None:
        del self._expiry[frontend], self._services[frontend]
        self._shares.pop(frontend, None)
        self.changed.add(frontend)

    def uses(self, target: Target) -> bool:
        return target in self._uses

    def unresponsive(self) -> list[Backend]:
        """Return the silent and unreachable backends, unless a healthy one has the same target."""
        backends = self._unresponsive.values()
        counts = Counter(backend.target for backend in backends)
        targets = {target for target, count in counts.items() if count == self._uses[target]}
        return [backend for backend in backends if backend.target in targets]

    def avoided(self, frontend: Frontend) -> list[Backend]:
        """Return a service's unreachable backends, if another one can take their connections."""
        if not self._unresponsive:
            return []
        backends = self._services.get(frontend, {}).values()
        unreachable = [backend for backend in backends if backend.tier == UNREACHABLE]
        reachable = [backend for backend in backends if backend.tier != UNREACHABLE]
        serving = [backend for backend in backends if backend.serving]
        candidates = [backend for backend in serving if not backend.starting] or serving
        if not unreachable or all(backend.tier == UNREACHABLE for backend in candidates):
            return []
        # A new task may already have the address of one on a dead node.
        in_use = {backend.target for backend in reachable}
        return [backend for backend in unreachable if backend.target not in in_use]

    def slots(self, frontend: Frontend) -> Slots | None:
        """Return the targets for a service's new connections, or None if it is unknown."""
        backends = self._services.get(frontend)
        if backends is None:
            return None
        shares = self._shares.get(frontend)
        if shares is None and len(backends) == 1:
            # A shortcut for the host's ports, of which there can be thousands.
            (only,) = backends.values()
            if only.released:
                return None
            if not only.sticky:
                return Slots((only.target,) if only.serving else ())
        if shares is None:
            shares = self._shares[frontend] = _Shares()
            for key, backend in backends.items():
                shares.add(key, backend)
        targets = shares.slots.update()
        if backends and shares.released == len(backends):
            return None
        if not (targets and shares.sticky):
            weighted = interleave(targets, shares.slots.weights, MAX_SLOTS)
            return Slots(weighted, in_turn=not shares.at_random)
        if shares.without_buckets:
            return Slots(tuple(sorted(shares.slots.weights, key=str)), sticky=True)
        return Slots(sticky_slots(shares.slots.weights), sticky=True)


def sticky_slots(weights: Mapping[Target, int]) -> tuple[Target, ...]:
    """Assign the hash buckets of a service with session affinity to its targets.

    The targets take turns claiming their most preferred free bucket. A target's weight is the
    number of buckets that it claims per turn.
    """
    slots: list[Target | None] = [None] * BUCKETS
    orders = []
    for target in sorted(weights, key=str):
        preferences = iter(_slot_order(str(target)))
        orders.append((target, weights[target], preferences))
    free = BUCKETS
    while free:
        for target, weight, order in orders:
            for _ in range(min(weight, free)):
                slots[next(slot for slot in order if slots[slot] is None)] = target
                free -= 1
    return tuple(target for target in slots if target is not None)


@lru_cache(maxsize=1024)
def _slot_order(target: str) -> tuple[int, ...]:
    """Return a target's preference order of hash buckets, as a deterministic permutation.

    Maglev's permutations (an offset and a step) can be correlated, so that removing a backend moves
    a fifth of the other backends' clients. Independent permutations move 2%, or 6% at worst.
    """
    keys = struct.unpack(f"<{BUCKETS}I", hashlib.shake_128(target.encode()).digest(4 * BUCKETS))
    return tuple(sorted(range(BUCKETS), key=keys.__getitem__))
