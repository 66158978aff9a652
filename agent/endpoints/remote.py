"""Tracks a network's endpoints on other nodes from their gossip records. Does no I/O.

Several records may name the same address, for example after an endpoint has moved. The first one is
used until it is deleted, then the next one, as in Docker engines. Only a node's own record replaces
an earlier one of its host.

Source: libnetwork ``drivers/overlay/peerdb.go``, ``joinleave.go``.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace

from agent.dataplane import OverlayNetwork, RemoteEndpoint
from agent.dataplane.names import vxlan_mac
from agent.gossip.records import PeerRecord
from swarm.errors import InvalidArgumentError, WireError
from swarm.util.ip import IPAddress


class RemoteEndpoints:
    """The remote endpoints of one network.

    Attributes:
        network: the data plane's description of the network.
        by_key: the endpoint of each valid record, in use or not.
        changed: addresses whose endpoint has changed since the data plane was last updated.
    """

    def __init__(self, network: OverlayNetwork, vtep: IPAddress) -> None:
        self.network = network
        self._vtep = vtep
        self.by_key: dict[str, RemoteEndpoint] = {}
        self.changed: set[IPAddress] = set()
        self._records: dict[str, PeerRecord] = {}
        self._keys: dict[IPAddress, list[str]] = {}  # the first is in use, stale ones are last
        self._stale: set[str] = set()
        self._local: set[IPAddress] = set()

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[RemoteEndpoint]:
        """Iterate over the remote endpoints, yielding only the preferred one for each address."""
        return filter(None, map(self.get, self._keys))

    def get(self, ip: IPAddress) -> RemoteEndpoint | None:
        """Return the remote endpoint that receives traffic for ``ip``, or None."""
        if ip in self._local or ip not in self._keys:
            return None
        return self.by_key[self._keys[ip][0]]

    def record(self, ip: IPAddress) -> PeerRecord | None:
        """Return the gossip record of the endpoint that receives traffic for ``ip``, or None."""
        return None if self.get(ip) is None else self._records[self._keys[ip][0]]

    def put(self, key: str, record: PeerRecord) -> None:
        """Add or replace the gossip record of a remote endpoint.

        Raises:
            WireError: the record is invalid for this network. The old record is kept.
        """
        endpoint = self._validate(record)
        if self._records.get(key) != record or key in self._stale:
            self.remove(key)
            with self._track(endpoint.ip):
                self.by_key[key] = endpoint
                self._records[key] = record
                keys = self._keys.setdefault(endpoint.ip, [])
                if keys and self._succeeds(endpoint, self.by_key[keys[0]]):
                    keys.insert(0, key)
                else:
                    first_stale = sum(other not in self._stale for other in keys)
                    keys.insert(first_stale, key)

    def _succeeds(self, new: RemoteEndpoint, old: RemoteEndpoint) -> bool:
        """Return whether our agent has taken over a node's ingress address from Docker.

        Docker's record stays until gossip declares the engine dead, some ten seconds later.
        """
        return new.vtep == old.vtep and self._is_router(new)

    def _is_router(self, endpoint: RemoteEndpoint) -> bool:
        """Return whether an endpoint is an Overswarm node's own address on the ingress network."""
        return any(endpoint.mac == vxlan_mac(endpoint.vtep, vni) for vni in self.network.vnis)

    def remove(self, key: str) -> None:
        endpoint = self.by_key.get(key)
        if endpoint is None:
            return
        with self._track(endpoint.ip):
            keys = self._keys[endpoint.ip]
            keys.remove(key)
            if not keys:
                del self._keys[endpoint.ip]
            del self.by_key[key], self._records[key]
            self._stale.discard(key)

    def mark_stale(self, key: str) -> None:
        """Mark a record as stale, so that any other record for its address takes precedence."""
        endpoint = self.by_key.get(key)
        if endpoint is not None and key not in self._stale:
            with self._track(endpoint.ip):
                self._stale.add(key)
                if self.network.encrypted:  # Its host may return with another ESP format.
                    self.by_key[key] = replace(endpoint, stale=True)
                self._keys[endpoint.ip].sort(key=self._stale.__contains__)

    def is_stale(self, key: str) -> bool:
        return key in self._stale

    def has_stale_route(self, ip: IPAddress) -> bool:
        """Return whether the record that is used for an address is stale."""
        return ip in self._keys and self._keys[ip][0] in self._stale

    def add_local(self, ips: Collection[IPAddress]) -> None:
        """Ignore records of other nodes for addresses that are used on this node."""
        with self._track(*ips):
            self._local.update(ips)

    def remove_local(self, ips: Collection[IPAddress]) -> None:
        with self._track(*ips):
            self._local.difference_update(ips)

    @contextmanager
    def _track(self, *ips: IPAddress) -> Iterator[None]:
        """Record in :attr:`changed` which of ``ips`` change endpoints during the ``with`` block."""
        before = [self.get(ip) for ip in ips]
        yield
        self.changed.update(ip for ip, old in zip(ips, before, strict=True) if self.get(ip) != old)

    def _validate(self, record: PeerRecord) -> RemoteEndpoint:
        interface = ipaddress.ip_interface(record.endpoint_ip)
        try:
            endpoint = RemoteEndpoint(
                network_id=self.network.id,
                ip=interface.ip,
                prefixlen=interface.network.prefixlen,
                mac=record.endpoint_mac,
                vtep=ipaddress.ip_address(record.tunnel_endpoint_ip),
                esp_in_udp=record.esp_in_udp,
                mtu_limit=record.mtu_limit,
            )
            endpoint.check(self.network, self._vtep)
        except InvalidArgumentError as error:
            raise WireError(str(error)) from error
        # Only our agents publish an owner, or a record for their own VXLAN device.
        is_ours = record.owner is not None or self._is_router(endpoint)
        return replace(endpoint, answers_probes=is_ours)
