"""The state of one overlay network on this node."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_interface
from typing import Final

import structlog

from agent.dataplane import OverlayNetwork, OverlaySubnet, overlay_mtu
from agent.endpoints import EndpointTable
from agent.gossip.records import (
    ENDPOINT_TABLE,
    PEER_TABLE,
    EndpointRecord,
    decode_endpoint_untrusted,
    decode_peer_untrusted,
)
from agent.networks.attachment import Attachment, Exposure
from agent.networks.files import CachedEntry, GossipCache
from agent.networks.index import AttachmentIndex
from agent.networks.records import addresses_by_key, endpoint_records, member_of
from agent.networks.routes import CLAIM_TABLE, Claim, Routes, decode_claim_untrusted
from swarm.contract import ENCRYPTED_OPTION, MTU_OPTION, VNI_OPTION
from swarm.errors import InvalidArgumentError, UnimplementedError, WireError
from swarm.model import Network
from swarm.settings import bridging
from swarm.settings.network_options import Scope, is_bridged, parse_options
from swarm.util.ip import IPAddress, IPNetwork, parse_interface

DRIVER: Final = "overlay"

OWN_CLAIMS: Final = "own_claims"
"""Name of the gossip cache table that stores this node's claims to floating addresses.

Without it, a restarted agent would make new claims, which would win over those of other nodes.
"""

log = structlog.get_logger(component="networks")


class LocalNetwork:
    """An overlay network that this node takes part in.

    It writes its own endpoints and the gossip entries of other nodes into the endpoint table. It
    calls ``own_changed`` whenever this node's gossip entries may have to change, with the ID of the
    endpoint concerned, or None if only a claim has changed. It keeps its endpoints in ``index``.

    Attributes:
        network: the network object from the managers.
        overlay: the data plane's view of the network. See :func:`overlay_network` for errors.
        attachments: the endpoints on this node by id.
        endpoints: the endpoint table for all nodes, which includes ``remote``.
        routes: the holders of floating addresses and gateway prefixes. Calls ``routes_changed``.
        ingress: this node stays on the network even without endpoints.
        awaited: the number of starting containers that keep it on this node until they have their
            endpoints.
    """

    def __init__(
        self,
        network: Network,
        *,
        vtep: IPAddress,
        cache: GossipCache,
        routes_changed: Callable[[], None],
        own_changed: Callable[[str | None], None],
        index: AttachmentIndex,
    ) -> None:
        self.network = network
        self.overlay = overlay_network(network, vtep.version)
        self.attachments: dict[str, Attachment] = {}
        self.endpoints = EndpointTable(self.overlay, vtep)
        self.remote = self.endpoints.remote
        self.routes = Routes(self.endpoints, routes_changed)
        self.cache = cache
        self.ingress = False
        self.awaited = 0
        self._vtep = vtep
        self._own_changed = own_changed
        self._index = index
        self._exposures: dict[str, Exposure] = {}
        self._withdrawn: set[str] = set()
        self._restored_names: dict[IPAddress, list[str]] = {}  # the keys in the cache, by address

    @property
    def id(self) -> str:
        return self.network.id

    @property
    def name(self) -> str:
        return self.network.spec.annotations.name

    def record(self, key: str) -> EndpointRecord | None:
        """Return the record with an endpoint's names, or None if it is unknown."""
        endpoint = self.endpoints.rows.get(key)
        return None if endpoint is None else endpoint.record

    def is_silent(self, key: str) -> bool:
        """Return whether a remote endpoint is only known from a node that does not respond."""
        endpoint = self.endpoints.rows.get(key)
        return self.remote.is_stale(key) if endpoint is None else endpoint.silent

    def owner(self, key: str) -> str:
        """Return the name of the gossip member that published a remote endpoint."""
        return self.cache.entries[PEER_TABLE, key].owner

    def has_backend(self, service_id: str, *, besides: Attachment, in_slot: bool = False) -> bool:
        """Return whether a service has a serving endpoint here other than ``besides``."""
        return any(self._other_backends(service_id, besides, in_slot=in_slot))

    def with_remote_rivals(self, attachments: Iterable[Attachment]) -> Iterator[Attachment]:
        """Yield those local tasks in whose slot another node announces a serving task.

        Entries that were only restored from the cache do not count.
        """
        served = {
            (row.record.service_id, _slot_of(row.record.name))
            for key, row in self.endpoints.rows.items()
            if row.record.service_id
            and not (row.local or row.silent or row.record.service_disabled)
            and (ENDPOINT_TABLE, key) not in self.cache.unconfirmed
        }
        for own in attachments:
            if own.service and (own.service.service_id, _slot_of(own.container_name)) in served:
                yield own

    def _other_backends(
        self, service_id: str, besides: Attachment, *, in_slot: bool
    ) -> Iterator[str]:
        own = addresses_by_key(besides)
        slot = _slot_of(besides.container_name) if in_slot else ""
        for key, endpoint in self.endpoints.rows.items():
            record = endpoint.record
            if key in own or endpoint.silent or record.service_disabled:
                continue
            if record.service_id == service_id and record.name.startswith(slot):
                yield key

    def portless_digests(self, service_id: str, *, besides: Attachment) -> set[str]:
        """Return the ``portless`` digests of a service's other tasks; "" for a possible server.

        Tasks that are still waiting for their first socket are left out.
        """
        own = addresses_by_key(besides)
        digests = set()
        for key, endpoint in self.endpoints.rows.items():
            record = endpoint.record
            is_other_task = record.service_id == service_id and key not in own
            if is_other_task and (record.portless or not (record.starting or record.fallback)):
                digests.add(record.portless)
        return digests

    def choose_routes(self) -> dict[IPNetwork, IPAddress]:
        """Return the current routes through containers.

        This also records the holders of floating addresses in the endpoint table.
        """
        routes = self.routes.current
        holders = {}
        for target, via in routes.items():
            if target.num_addresses == 1 and self.overlay.subnet_of(target.network_address):
                holders[target.network_address] = via
        self.endpoints.set_holders(holders)
        return routes

    def is_outdated_by(self, network: Network) -> bool:
        """Return whether ``network`` should replace the version that is in use.

        After a restore, a newer version can lack a subnet that was added since the backup. It has
        to wait until no local endpoint has an address there.
        """
        if network.meta.version.index <= self.network.meta.version.index:
            return False
        overlay = overlay_network(network, self._vtep.version)
        return all(
            overlay.subnet_of(ip_interface(address).ip) is not None
            for attachment in self.attachments.values()
            for address in attachment.addresses
        )

    def update(self, network: Network, overlay: OverlayNetwork) -> None:
        """Switch to a newer network object, and retry the gossip entries rejected so far."""
        self.network = network
        self.overlay = overlay
        self.endpoints.set_network(overlay)
        for (table, key), entry in self.cache.entries.items():
            known = self.remote.by_key if table == PEER_TABLE else self.endpoints.rows
            if table != CLAIM_TABLE and key not in known:
                self._apply(table, key, entry.value)

    # -- endpoints on this node ----------------------------------------------------------------

    def put(self, attachment: Attachment) -> None:
        """Add or replace an endpoint. A new one is not announced before :meth:`expose`."""
        if attachment.endpoint_id not in self.attachments:
            for ip in attachment.ips:
                self._drop_restored_names(ip)
        self.attachments[attachment.endpoint_id] = attachment
        self._index.put(attachment)
        self.endpoints.put_local(attachment.ips, member_of(attachment))
        self._derive(attachment)

    def remove(self, attachment: Attachment) -> None:
        self.withdraw(attachment)
        self._exposures.pop(attachment.endpoint_id, None)
        self._withdrawn.discard(attachment.endpoint_id)
        self.attachments.pop(attachment.endpoint_id, None)
        self._index.remove(attachment.endpoint_id)
        self.endpoints.put_local(attachment.ips, None)

    def exposure(self, endpoint_id: str) -> Exposure:
        return self._exposures.get(endpoint_id, Exposure.NONE)

    def expose(self, endpoint_id: str, exposure: Exposure) -> bool:
        """Set how much is announced about an endpoint, and return whether that has changed."""
        if self.is_withdrawn(endpoint_id) or exposure is self.exposure(endpoint_id):
            return False
        self._exposures[endpoint_id] = exposure
        self._derive(self.attachments[endpoint_id])
        return True

    def announce(self, attachment: Attachment) -> None:
        """Announce everything about an endpoint."""
        self.expose(attachment.endpoint_id, Exposure.FULL)

    def withdraw(self, attachment: Attachment) -> None:
        """Stop announcing an endpoint permanently, even if an operation on it is in progress."""
        if not self.is_withdrawn(attachment.endpoint_id):
            self.expose(attachment.endpoint_id, Exposure.NONE)
            self._withdrawn.add(attachment.endpoint_id)

    def is_withdrawn(self, endpoint_id: str) -> bool:
        return endpoint_id in self._withdrawn or endpoint_id not in self.attachments

    def withdrawn(self) -> list[Attachment]:
        """Return the endpoints that are no longer announced, but not yet removed."""
        return self._index.select(self._withdrawn)

    def _derive(self, attachment: Attachment) -> None:
        """Make the endpoint table and gossip follow an endpoint's state."""
        exposure = self.exposure(attachment.endpoint_id)
        records = endpoint_records(attachment, exposure)
        is_connected = exposure in {Exposure.DRAINING, Exposure.FULL}
        if is_connected:
            self.routes.put_local(attachment)
        for key in addresses_by_key(attachment):
            if key in records:
                self.endpoints.put(key, records[key], local=True)
            else:
                self.endpoints.remove(key, local=True)
        if not is_connected:
            self.routes.remove_local(attachment)
        self._own_changed(attachment.endpoint_id)

    def save_claim(self, key: str, claim: Claim | None) -> None:
        """Persist this node's claim to a floating address, or delete it if ``claim`` is None."""
        if claim is None:
            self.cache.remove(OWN_CLAIMS, key)
        else:
            self.cache.put(OWN_CLAIMS, key, CachedEntry(claim.encode(), ""))
        self._own_changed(None)

    # -- gossip entries of other nodes ---------------------------------------------------------

    def restore_entries(self) -> None:
        """Apply the gossip entries that a previous agent cached. Fresh records take precedence."""
        self.cache.load()
        for (table, key), entry in self.cache.entries.items():
            self._apply(table, key, entry.value)
            if table == ENDPOINT_TABLE and (row := self.endpoints.rows.get(key)):
                self._restored_names.setdefault(row.ip, []).append(key)
            if (table, key) in self.cache.silent:
                self.endpoints.mark_silent(key, restarting=self.cache.silent[table, key])
            elif table == PEER_TABLE:
                self.remote.mark_stale(key)
            elif table == OWN_CLAIMS:
                with contextlib.suppress(WireError):
                    self.routes.own[key] = decode_claim_untrusted(key, entry.value)
                    self.cache.unconfirmed.discard((table, key))

    def put_entry(self, table: str, key: str, value: bytes, owner: str) -> None:
        if table != OWN_CLAIMS:
            self.cache.put(table, key, CachedEntry(value, owner))
            self._apply(table, key, value)
            if table == ENDPOINT_TABLE and self._restored_names and key in self.endpoints.rows:
                self._drop_restored_names(self.endpoints.rows[key].ip)

    def _drop_restored_names(self, ip: IPAddress) -> None:
        """Drop the unconfirmed names for an address that a container has now.

        They would lead to the wrong container. If they still hold, gossip brings them again.
        """
        for key in self._restored_names.pop(ip, ()):
            if (ENDPOINT_TABLE, key) in self.cache.unconfirmed:
                self.remove_entry(ENDPOINT_TABLE, key)

    def remove_entry(self, table: str, key: str) -> None:
        self.cache.remove(table, key)
        self._discard(table, key)

    def mark_stale(self, table: str, key: str, *, restarting: bool = False) -> None:
        """Mark a dead node's gossip entry as stale, so that other entries take precedence."""
        if table == PEER_TABLE:
            self.endpoints.mark_peer_stale(key)
        elif table == CLAIM_TABLE:
            self.routes.mark_stale(key)
        elif table == ENDPOINT_TABLE:
            self.cache.mark_silent(table, key, restarting=restarting)
            self.endpoints.mark_silent(key, restarting=restarting)

    def _apply(self, table: str, key: str, value: bytes) -> None:
        try:
            if table == PEER_TABLE:
                self.endpoints.put_peer(key, decode_peer_untrusted(value))
            elif table == CLAIM_TABLE:
                self.routes.put_claim(key, value)
            elif table == ENDPOINT_TABLE:
                self.endpoints.put(key, decode_endpoint_untrusted(value))
        except WireError as error:
            log.info("gossip.entry.rejected", network=self.id, key=key, reason=str(error))
            self._discard(table, key)  # the record that it replaces is no longer true either

    def _discard(self, table: str, key: str) -> None:
        if table == PEER_TABLE:
            self.endpoints.put_peer(key, None)
        elif table == CLAIM_TABLE:
            self.routes.remove_claim(key)
        elif table == ENDPOINT_TABLE:
            self.endpoints.remove(key)


def is_overlay(network: Network) -> bool:
    """Return whether a network spans nodes.

    The others, such as ``host`` or a macvlan, belong to each node's engine.
    """
    return network.driver_state is None or network.driver_state.name in {"", DRIVER}


def overlay_network(network: Network, underlay_version: int = 4) -> OverlayNetwork:
    """Convert a manager's network object into the data plane's representation.

    Args:
        network: allocated, with ``driver_state`` and ``ipam``.
        underlay_version: IP version of the tunnel, which reduces the MTU.

    Raises:
        InvalidArgumentError: it is not allocated, or a value is malformed.
        UnimplementedError: its driver is not ``overlay``.

    Source: libnetwork ``drivers/overlay/ov_network.go``.
    """
    name = network.spec.annotations.name
    state = network.driver_state
    if state is None or network.ipam is None:
        raise InvalidArgumentError(f"network {name} is not allocated yet")
    if not is_overlay(network):
        raise UnimplementedError(
            f"network {name} has the driver {state.name!r}, which only containers of Docker can use"
        )
    encrypted = ENCRYPTED_OPTION in state.options  # even if "false", as in Docker engines
    try:
        vnis = [int(text) for text in state.options.get(VNI_OPTION, "").split(",") if text]
        subnets = []
        for config in network.ipam.configs:
            cidr = ipaddress.ip_network(config.subnet, strict=False)
            default = cidr[1] if cidr.num_addresses > 2 else cidr[0]
            gateway = parse_interface(config.gateway).ip if config.gateway else default
            # The VNIs belong to the IPv4 subnets, in order; IPv6 subnets share the first one.
            if cidr.version == 4 and not vnis:
                raise InvalidArgumentError(f"network {name} has fewer VNIs than IPv4 subnets")
            vni = vnis.pop(0) if cidr.version == 4 else None
            subnets.append(OverlaySubnet(cidr=cidr, gateway=gateway, vni=vni))
        # The option is the MTU of the underlay. Docker engines always subtract the overhead of
        # IPv4.
        mtu = int(state.options.get(MTU_OPTION) or 0)
        if mtu > 0:
            mtu = min(overlay_mtu(mtu, version, encrypted) for version in (4, underlay_version))
    except ValueError as error:
        raise InvalidArgumentError(f"network {name} is malformed: {error}") from error
    options = parse_options(state.options)
    bridging.check_spec(network.spec)  # Docker's managers accept any combination
    return OverlayNetwork(
        id=network.id,
        name=name,
        subnets=tuple(subnets),
        mtu=max(mtu, 0),
        encrypted=encrypted,
        internal=network.spec.internal,
        ingress=network.spec.ingress,
        l2=is_bridged(state.options),
        # The tasks of unrelated services share the ingress network.
        options=replace(options, scope=Scope.OFF) if network.spec.ingress else options,
    )


def _slot_of(task_name: str) -> str:
    """Return the prefix that the names of a slot's tasks share. They are SERVICE.SLOT.ID."""
    return f"{task_name.rpartition('.')[0]}."
