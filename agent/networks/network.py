"""One overlay network on this node."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import structlog

from agent.balancer import Balancer
from agent.balancer.backends import backend_of_record
from agent.balancer.mesh import RoutingMesh
from agent.dataplane import Dataplane, OverlayNetwork, OverlaySubnet, overlay_mtu
from agent.dns.names import NameTable
from agent.dns.records import name_record
from agent.gossip.records import (
    ENDPOINT_TABLE,
    PEER_TABLE,
    EndpointRecord,
    decode_endpoint_untrusted,
    decode_peer_untrusted,
)
from agent.networks.attachment import Attachment
from agent.networks.files import CachedEntry, GossipCache
from agent.networks.records import addresses_by_key, endpoint_records
from agent.networks.remote import RemoteEndpoints
from agent.networks.routes import CLAIM_TABLE, Claim, Routes, decode_claim_untrusted
from swarm.errors import InvalidArgumentError, SwarmError, UnimplementedError, WireError
from swarm.ip import IPAddress
from swarm.model import Network
from swarm.network_options import Scope, parse_options

DRIVER: Final = "overlay"
VNI_OPTION: Final = "com.docker.network.driver.overlay.vxlanid_list"
MTU_OPTION: Final = "com.docker.network.driver.mtu"
ENCRYPTED_OPTION: Final = "encrypted"
L2_OPTION: Final = "overswarm.l2"

OWN_CLAIMS: Final = "own_claims"
"""Table of this node's claims in the gossip cache. If a restarted agent made them anew, they would be the newest."""

REMOTE_BATCH: Final = 8
"""If more remote endpoints than this have changed, the data plane gets the whole list at once."""

log = structlog.get_logger(component="networks")


class LocalNetwork:
    """An overlay network that this node takes part in.

    Every endpoint record, of this node or of another one, updates DNS, load balancer and routing mesh.

    Attributes:
        network: as the manager described it.
        overlay: the same for the data plane; see :func:`overlay_network` for the errors.
        attachments: the endpoints on this node by id.
        remote: the endpoints on other nodes.
        records: what remote endpoints are called, by gossip key.
        routes: who holds its floating addresses and gateways' prefixes; calls ``routes_changed``.
        ingress: this node stays on the network even without endpoints.
    """

    def __init__(
        self,
        network: Network,
        *,
        vtep: IPAddress,
        names: NameTable,
        balancer: Balancer,
        mesh: RoutingMesh,
        cache: GossipCache,
        routes_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self.network = network
        self.overlay = overlay_network(network, vtep.version)
        self.attachments: dict[str, Attachment] = {}
        self.remote = RemoteEndpoints(self.overlay, vtep)
        self.records: dict[str, EndpointRecord] = {}
        self.routes = Routes(self.overlay.options, self.remote, routes_changed)
        self.cache = cache
        self.ingress = False
        self._names = names
        self._balancer = balancer
        self._mesh = mesh
        self._stale: set[str] = set()  # keys of endpoint records whose node is dead
        names.set_network(self.id, self.name, ingress=network.spec.ingress)

    @property
    def id(self) -> str:
        return self.network.id

    @property
    def name(self) -> str:
        return self.network.spec.annotations.name

    def owner(self, key: str) -> str:
        """Return the name of the gossip member that has a remote endpoint."""
        return self.cache.entries[PEER_TABLE, key].owner

    def has_backend(self, service_id: str, *, besides: Attachment) -> bool:
        """Tell whether a service has a serving endpoint on this network other than the given one."""
        local = (each for each in self.attachments.values() if each is not besides)
        records = [record for each in local for record in endpoint_records(each).values()]
        own = addresses_by_key(besides).keys() | self._stale
        records += (record for key, record in self.records.items() if key not in own)
        return any(each.service_id == service_id and not each.service_disabled for each in records)

    def is_outdated_by(self, network: Network) -> bool:
        """Tell whether a manager's description of this network is newer than the one in use."""
        return network.meta.version.index > self.network.meta.version.index

    def update(self, network: Network, overlay: OverlayNetwork) -> None:
        """Use a newer description, and the entries of other nodes that only make sense with it."""
        self.network, self.overlay, self.remote.network = network, overlay, overlay
        for (table, key), entry in self.cache.entries.items():
            known = self.remote.by_key if table == PEER_TABLE else self.records
            if table != CLAIM_TABLE and key not in known:
                self._apply(table, key, entry.value)
        if self.ingress:
            self._mesh.network_changed(overlay)

    # -- endpoints on this node ----------------------------------------------------------------

    def announce(self, attachment: Attachment) -> None:
        """Make an endpoint known on this node, or what has changed about it."""
        self.routes.put_local(attachment)
        for key, record in endpoint_records(attachment).items():
            self._put_record(key, record, local=True)

    def withdraw(self, attachment: Attachment) -> None:
        for key in addresses_by_key(attachment):
            self._remove_record(key, local=True)
        self.routes.remove_local(attachment)

    def save_claim(self, key: str, claim: Claim | None) -> None:
        """Keep a claim of this node for the next agent; None removes it."""
        if claim is None:
            self.cache.remove(OWN_CLAIMS, key)
        else:
            self.cache.put(OWN_CLAIMS, key, CachedEntry(claim.encode(), ""))

    # -- gossip entries of other nodes ---------------------------------------------------------

    def restore_entries(self) -> None:
        """Apply the entries that an earlier agent received; any other record takes precedence."""
        self.cache.load()
        for (table, key), entry in self.cache.entries.items():
            self._apply(table, key, entry.value)
            if table == PEER_TABLE:
                self.remote.mark_stale(key)
            elif table == OWN_CLAIMS:
                with contextlib.suppress(WireError):
                    self.routes.own[key] = decode_claim_untrusted(key, entry.value)
                    self.cache.unconfirmed.discard((table, key))

    def put_entry(self, table: str, key: str, value: bytes, owner: str) -> None:
        if table != OWN_CLAIMS:
            self.cache.put(table, key, CachedEntry(value, owner))
            self._apply(table, key, value)

    def remove_entry(self, table: str, key: str) -> None:
        self.cache.remove(table, key)
        self._discard(table, key)

    def mark_stale(self, table: str, key: str) -> None:
        """Prefer any other endpoint, because the node that wrote this entry is dead."""
        if table == PEER_TABLE:
            self.remote.mark_stale(key)
            self.routes.peer_changed(key)
        elif table == CLAIM_TABLE:
            self.routes.mark_stale(key)
        elif key in self.records:
            self._stale.add(key)
            self._put_record(key, self.records[key])

    def refresh_mesh(self) -> None:
        """Repeat all records for the routing mesh, which has just joined this network."""
        for key, record in self.records.items():
            self._put_record(key, record)
        for attachment in self.attachments.values():
            self.announce(attachment)

    async def update_remote(self, dataplane: Dataplane) -> None:
        """Pass the remote endpoints that have changed on to the data plane.

        Those that it refuses stay in ``remote.changed``, because the next update may succeed.
        """
        changed, self.remote.changed = self.remote.changed, set()
        if len(changed) > REMOTE_BATCH:
            try:
                refused = await dataplane.set_remote_endpoints(self.id, self.remote)
            except SwarmError:
                self.remote.changed |= changed
                raise
            self.remote.changed.update(ipaddress.ip_address(each.id) for each in refused)
            return
        for ip in changed:
            endpoint = self.remote.get(ip)
            try:
                if endpoint is None:
                    await dataplane.remove_remote_endpoint(self.id, ip)
                else:
                    await dataplane.put_remote_endpoint(endpoint)
            except SwarmError as error:  # one record must not block the others
                self.remote.changed.add(ip)
                log.warning("remote.refused", network=self.id, address=str(ip), reason=str(error))

    def _apply(self, table: str, key: str, value: bytes) -> None:
        try:
            if table == PEER_TABLE:
                self.remote.put(key, decode_peer_untrusted(value))
                self._mesh.peers_changed(self.id)
                self.routes.peer_changed(key)
            elif table == CLAIM_TABLE:
                self.routes.put_claim(key, value)
            elif table == ENDPOINT_TABLE:
                record = self._decode_endpoint(value)
                self.records[key] = record
                self._stale.discard(key)
                self._put_record(key, record)
        except WireError as error:
            log.info("gossip.entry.rejected", network=self.id, key=key, reason=str(error))
            self._discard(table, key)  # the record that it replaces is no longer true either

    def _decode_endpoint(self, value: bytes) -> EndpointRecord:
        record = decode_endpoint_untrusted(value)
        if self.overlay.subnet_of(ipaddress.ip_address(record.endpoint_ip)) is None:
            raise WireError(f"{record.endpoint_ip} is not in a subnet of the network")
        return record

    def _discard(self, table: str, key: str) -> None:
        if table == PEER_TABLE:
            self.remote.remove(key)
            self._mesh.peers_changed(self.id)
            self.routes.peer_changed(key)
        elif table == CLAIM_TABLE:
            self.routes.remove_claim(key)
        elif table == ENDPOINT_TABLE and self.records.pop(key, None) is not None:
            self._stale.discard(key)
            self._remove_record(key)

    # -- every endpoint ------------------------------------------------------------------------

    def _put_record(self, key: str, record: EndpointRecord, *, local: bool = False) -> None:
        ip = ipaddress.ip_address(record.endpoint_ip)
        vip = self._virtual_ip(record)
        stale = not local and key in self._stale
        self._names.put(self.id, key, name_record(record, vip), local=local)
        self.routes.put_record(key, record, stale=stale)
        self._mesh.put_endpoint(self.id, key, record, local=local, silent=stale)
        if vip is None:
            self._balancer.remove_backend(self.id, key)
            return
        subnet = self.overlay.subnet_of(ip) if local else None
        gateway = None if subnet is None else subnet.gateway
        backend = backend_of_record(record, vip, ip, local=local, silent=stale, gateway=gateway)
        self._balancer.put_backend(self.id, key, backend)

    def _remove_record(self, key: str, *, local: bool = False) -> None:
        self._names.remove(self.id, key, local=local)
        self._balancer.remove_backend(self.id, key)
        self._mesh.remove_endpoint(self.id, key)
        self.routes.remove_record(key)

    def _virtual_ip(self, record: EndpointRecord) -> IPAddress | None:
        """Return a record's virtual IP if it is a possible one."""
        if not record.virtual_ip:
            return None
        vip, ip = ipaddress.ip_address(record.virtual_ip), ipaddress.ip_address(record.endpoint_ip)
        subnet = self.overlay.subnet_of(vip)
        if subnet is None or vip.version != ip.version or vip in {ip, subnet.gateway}:
            return None
        return vip


def is_overlay(network: Network) -> bool:
    """Tell whether a network spans nodes. The others, such as ``host`` or a macvlan, belong to each node's engine."""
    return network.driver_state is None or network.driver_state.name in {"", DRIVER}


def overlay_network(network: Network, underlay_version: int = 4) -> OverlayNetwork:
    """Translate a network of the managers for the data plane.

    Args:
        network: allocated, with ``driver_state`` and ``ipam``.
        underlay_version: IP version of the tunnel, which reduces the MTU.

    Raises:
        InvalidArgumentError: it is not allocated, or a value is malformed.
        UnimplementedError: its driver is not ``overlay``.

    Source: libnetwork ``drivers/overlay/ov_network.go``.
    """
    name, state = network.spec.annotations.name, network.driver_state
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
            gateway = ipaddress.ip_interface(config.gateway).ip if config.gateway else default
            # The VNIs belong to the IPv4 subnets, in order; IPv6 subnets share the first one.
            if cidr.version == 4 and not vnis:
                raise InvalidArgumentError(f"network {name} has fewer VNIs than IPv4 subnets")
            vni = vnis.pop(0) if cidr.version == 4 else None
            subnets.append(OverlaySubnet(cidr=cidr, gateway=gateway, vni=vni))
        # The option is the MTU of the underlay. Docker engines always subtract the overhead of IPv4.
        mtu = int(state.options.get(MTU_OPTION) or 0)
        if mtu > 0:
            mtu = min(overlay_mtu(mtu, version, encrypted) for version in (4, underlay_version))
    except ValueError as error:
        raise InvalidArgumentError(f"network {name} is malformed: {error}") from error
    options = parse_options(state.options)
    return OverlayNetwork(
        id=network.id,
        name=name,
        subnets=tuple(subnets),
        mtu=max(mtu, 0),
        encrypted=encrypted,
        internal=network.spec.internal,
        l2=state.options.get(L2_OPTION, "false").lower() in {"true", "1", "yes", ""},
        # The tasks of unrelated services share the ingress network.
        options=replace(options, scope=Scope.OFF) if network.spec.ingress else options,
    )
