"""Chooses the holder of each floating address and the gateway of each prefix. Does no I/O.

A container *claims* a floating address while its interface has it. Its node publishes the claim in
gossip, and the newest claim wins on all nodes. Gateways need no records of their own: all nodes
know the names of all endpoints, and choose the same one.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from typing import Final

from agent.dataplane.plan.objects import host_network
from agent.endpoints import Endpoint, EndpointTable
from agent.networks.attachment import Attachment
from agent.networks.records import addresses_by_key
from swarm.errors import WireError
from swarm.settings.network_options import GatewayRoute
from swarm.util.ip import IPAddress, IPNetwork

CLAIM_TABLE: Final = "overswarm_claim_table"
"""Name of the gossip table of claims to floating addresses.

A key is ``HOLDER@ADDRESS``, where HOLDER is the key of the holder's peer record. The value is the
claim's time.
"""

_TIME_BYTES: Final = 8
_LATEST: Final = (1 << 8 * _TIME_BYTES) - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """An announcement that a container has a floating address on its interface.

    Attributes:
        holder: key of the container's peer record.
        time: nanoseconds since the epoch, but always later than the claims that its node knew:
            clocks may differ.
        stale: its node is dead.
    """

    holder: str
    address: IPAddress
    time: int
    stale: bool = False

    @property
    def key(self) -> str:
        return f"{self.holder}@{self.address}"

    def encode(self) -> bytes:
        return self.time.to_bytes(_TIME_BYTES, "big")


def decode_claim_untrusted(key: str, value: bytes) -> Claim:
    """Return the claim in a gossip entry. Later releases may append to the value.

    Raises:
        WireError: it is malformed.
    """
    holder, _, text = key.partition("@")
    try:
        address = ipaddress.ip_address(text)
    except ValueError as error:
        raise WireError("the address of a claim is malformed") from error
    claim = Claim(holder=holder, address=address, time=int.from_bytes(value[:_TIME_BYTES], "big"))
    if len(value) < _TIME_BYTES or claim.key != key:
        raise WireError("a claim is malformed")
    return claim


@dataclass(frozen=True, slots=True, kw_only=True)
class _Gateway:
    """An endpoint that can be a gateway, because a route refers to one of its names."""

    ip: IPAddress
    names: frozenset[str]
    draining: bool
    stale: bool


class Routes:
    """The floating addresses and gateways of one network.

    Args:
        endpoints: the network's endpoint table, which is watched for changes.
        changed: called when :attr:`current` or :attr:`local` may have changed.

    Attributes:
        local: the endpoints on this node by id; only on networks with floating addresses or routes.
        own: the claims of these endpoints, by key.
        outdated: something has changed since the data plane was last updated.
    """

    def __init__(self, endpoints: EndpointTable, changed: Callable[[], None]) -> None:
        self.options = options = endpoints.remote.network.options
        self.local: dict[str, Attachment] = {}
        self.own: dict[str, Claim] = {}
        self.outdated = False
        self._remote = endpoints.remote
        self._changed = changed
        self._used = bool(options.floating or options.routes)
        self._names = {route.via for route in options.routes}
        self._addresses: dict[str, IPAddress] = {}  # of local endpoints, by key
        self._others: dict[str, Claim] = {}
        self._gateways: dict[str, _Gateway] = {}
        endpoints.watch(self._endpoint_changed)
        endpoints.watch_peers(self._peer_changed)

    @property
    def current(self) -> dict[IPNetwork, IPAddress]:
        """A mapping from each held floating address or prefix to its holder's own address."""
        floating = {claim.address: ip for claim, ip in sorted(self._claims(), key=_precedence)}
        holders = {host_network(address): ip for address, ip in floating.items()}
        for route in self.options.routes:
            via = self._gateway(route) if isinstance(route.via, str) else route.via
            if via is not None and self.options.floating_at(via) is not None:
                via = floating.get(via)
            if via is not None:
                holders[route.prefix] = via
        return holders

    def _claims(self) -> Iterator[tuple[Claim, IPAddress]]:
        """Yield the claims whose holder is known, each with the holder's own address."""
        for claim in self.own.values():
            if claim.holder in self._addresses:
                yield claim, self._addresses[claim.holder]
        for claim in self._others.values():
            ip = self._address_of(claim.holder)
            if ip is not None and ip.version == claim.address.version:
                yield claim, ip

    def _address_of(self, key: str) -> IPAddress | None:
        """Return an endpoint's address, or None if another container now has that address."""
        endpoint = self._remote.by_key.get(key)
        if endpoint is not None and self._remote.get(endpoint.ip) is endpoint:
            return endpoint.ip
        return self._addresses.get(key)

    def _gateway(self, route: GatewayRoute) -> IPAddress | None:
        """Choose a route's gateway deterministically, so that all nodes use the same one."""
        ranks = []
        for key, gateway in self._gateways.items():
            matches = route.via in gateway.names and gateway.ip.version == route.prefix.version
            if matches and gateway.ip == self._address_of(key):
                ranks.append((gateway.stale, gateway.draining, gateway.ip))
        if not ranks:
            return None
        _, _, ip = min(ranks)
        return ip

    def _touch(self) -> None:
        if self._used:
            self.outdated = True
            self._changed()

    def put_local(self, attachment: Attachment) -> None:
        if self._used:
            self.local[attachment.endpoint_id] = attachment
            self._addresses.update(zip(addresses_by_key(attachment), attachment.ips, strict=False))
            self._touch()

    def remove_local(self, attachment: Attachment) -> None:
        if self.local.pop(attachment.endpoint_id, None) is not None:
            for key in addresses_by_key(attachment):
                del self._addresses[key]
            self._touch()

    def update_claims(
        self,
        attachment: Attachment,
        present: Collection[IPAddress],
        added: Collection[IPAddress],
        now: int,
    ) -> None:
        """Update a local endpoint's claims to match the addresses on its interface.

        Args:
            attachment: the endpoint.
            present: the addresses of its interface.
            added: the addresses that were just added or re-added.
            now: nanoseconds since the epoch.
        """
        names = attachment.names
        for holder, ip in zip(addresses_by_key(attachment), attachment.ips, strict=False):
            for floating in self.options.floating:
                address = floating.address
                key = f"{holder}@{address}"
                if address.version != ip.version:
                    continue
                if address not in present or not floating.admits(names):
                    self.own.pop(key, None)
                elif key not in self.own or address in added:
                    time = self._next_claim_time(address, now)
                    self.own[key] = Claim(holder=holder, address=address, time=time)

    def _next_claim_time(self, address: IPAddress, now: int) -> int:
        time = now
        for claim in (*self.own.values(), *self._others.values()):
            if claim.address == address:
                time = max(time, claim.time + 1)
        return min(time, _LATEST)

    def drop_orphans(self) -> None:
        """Forget the claims of endpoints that have left this node."""
        self.own = {
            key: claim for key, claim in self.own.items() if claim.holder in self._addresses
        }

    def put_claim(self, key: str, value: bytes) -> None:
        """Add or replace the claim of another node.

        Raises:
            WireError: it is malformed, or the network has no such floating address.
        """
        claim = decode_claim_untrusted(key, value)
        if self.options.floating_at(claim.address) is None:
            raise WireError(f"{claim.address} is not a floating address of the network")
        self._others[key] = claim
        self._touch()

    def remove_claim(self, key: str) -> None:
        if self._others.pop(key, None) is not None:
            self._touch()

    def mark_stale(self, key: str) -> None:
        """Mark a dead node's claim as stale, so that any other claim takes precedence."""
        if key in self._others:
            self._others[key] = replace(self._others[key], stale=True)
            self._touch()

    def _endpoint_changed(self, key: str, endpoint: Endpoint | None) -> None:
        """Update the gateway candidates after a local or remote endpoint has changed."""
        if endpoint is None or not self._names:
            self._remove_gateway(key)
            return
        record = endpoint.record
        stale = endpoint.silent
        texts = (record.name, record.service_name, *record.aliases, *record.task_aliases)
        names = frozenset(text.lower() for text in texts if text.lower() in self._names)
        if names:
            ip = ipaddress.ip_address(record.endpoint_ip)
            draining = record.service_disabled
            self._gateways[key] = _Gateway(ip=ip, names=names, draining=draining, stale=stale)
        elif self._gateways.pop(key, None) is None:
            return
        self._touch()

    def _remove_gateway(self, key: str) -> None:
        """Remove a gateway candidate.

        One on a dead node may still be running, so it is kept as a last resort.
        """
        gateway = self._gateways.get(key)
        if gateway is not None and not (gateway.stale and key in self._remote.by_key):
            del self._gateways[key]
            self._touch()

    def _peer_changed(self, key: str) -> None:
        """Handle a remote endpoint that was added, moved or removed."""
        if key in self._gateways and self._gateways[key].stale and key not in self._remote.by_key:
            del self._gateways[key]
        self._touch()


def _precedence(pair: tuple[Claim, IPAddress]) -> tuple[bool, int, str]:
    claim = pair[0]
    return not claim.stale, claim.time, claim.holder
