"""The names, owners and locations of a network's endpoints. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from ipaddress import ip_address

from agent.dataplane import OverlayNetwork, PathState, RemoteEndpoint
from agent.endpoints.remote import RemoteEndpoints
from agent.gossip.records import EndpointRecord, Owner, PeerRecord
from swarm.errors import WireError
from swarm.util.ip import IPAddress


@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """One address of a container, with its names and service information.

    Attributes:
        record: its names, service and ports.
        local: whether the container runs on this node.
        silent: gossip has lost its node's agent.
        restarting: its node's agent was lost so recently that it is expected back.
        path_state: whether this network's tunnel reaches its node.
        vip: the record's virtual IP, if it is valid for the network.
    """

    record: EndpointRecord
    local: bool
    silent: bool = False
    restarting: bool = False
    path_state: PathState = PathState.REACHABLE
    vip: IPAddress | None = None

    @property
    def is_fallback(self) -> bool:
        """Whether other backends take precedence. With affinity, a restart does not cause that."""
        has_affinity = self.record.balancing is not None and self.record.balancing.sticky
        return self.silent and not (has_affinity and self.restarting)

    @cached_property
    def ip(self) -> IPAddress:
        return ip_address(self.record.endpoint_ip)


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkMember:
    """The container that owns an address, as network policies see it.

    Attributes:
        owner: the service or container, or None if its node does not publish it.
        local: whether the container runs on this node.
        pending: whether the engine has yet to report the container's labels.
        outbound: the name of its outbound interface and its rules, if it is local and started with
            any.
    """

    owner: Owner | None
    local: bool = False
    pending: bool = False
    outbound: tuple[str, str] | None = None


class EndpointTable:
    """The endpoints of one network, by gossip key.

    Watchers are called during a change, in the order they were added.

    Attributes:
        rows: the endpoints that have a name.
        remote: the locations of other nodes' endpoints, and the ``network`` itself.
        local: the owner of each address on this node.
    """

    def __init__(self, network: OverlayNetwork, vtep: IPAddress) -> None:
        self.rows: dict[str, Endpoint] = {}
        self.remote = RemoteEndpoints(network, vtep)
        self.local: dict[IPAddress, NetworkMember] = {}
        self._holders: Mapping[IPAddress, IPAddress] = {}
        self._unreachable: Mapping[IPAddress, PathState] = {}
        self._member_watchers: list[Callable[[Collection[IPAddress]], None]] = []
        self._watchers: list[Callable[[str, Endpoint | None], None]] = []
        self._peer_watchers: list[Callable[[str], None]] = []

    def watch(self, changed: Callable[[str, Endpoint | None], None]) -> None:
        """Register a callback for endpoint changes, and call it for each existing endpoint.

        The callback receives the gossip key and the endpoint, or None if it was removed.
        """
        self._watchers.append(changed)
        for key, endpoint in self.rows.items():
            changed(key, endpoint)

    def watch_peers(self, moved: Callable[[str], None]) -> None:
        """Call ``moved`` with the key of each remote endpoint that is added, moved or removed."""
        self._peer_watchers.append(moved)

    def watch_members(self, changed: Callable[[Collection[IPAddress]], None]) -> None:
        """Call ``changed`` with the addresses whose :meth:`member` may have changed."""
        self._member_watchers.append(changed)

    def addresses(self) -> list[IPAddress]:
        """Return all local, floating and remote addresses that are in use."""
        return [*self.local, *self._holders, *(endpoint.ip for endpoint in self.remote)]

    def member(self, address: IPAddress) -> NetworkMember | None:
        """Return the container that owns an address, or None.

        For a remote address, this is the owner in the record that the route is based on.
        """
        address = self._holders.get(address, address)
        record = self.remote.record(address)
        return self.local.get(address) if record is None else NetworkMember(owner=record.owner)

    def put_local(self, addresses: Collection[IPAddress], member: NetworkMember | None) -> None:
        """Set the owner of local addresses, or remove them if ``member`` is None."""
        if member is None:
            self.remote.remove_local(addresses)
            for address in addresses:
                self.local.pop(address, None)
        else:
            self.remote.add_local(addresses)
            self.local.update(dict.fromkeys(addresses, member))
        self._members_changed(*addresses)

    def set_holders(self, holders: Mapping[IPAddress, IPAddress]) -> None:
        """Set the mapping from each floating address to its holder's own address."""
        before = self._holders
        self._holders = holders
        self._members_changed(*before)

    def put(self, key: str, record: EndpointRecord, *, local: bool = False) -> None:
        """Add or replace the endpoint with the given gossip key.

        After a restart, this node's own records may return from gossip; they are ignored.

        Raises:
            WireError: another node's record has an address outside the network.
        """
        network = self.remote.network
        ip = ip_address(record.endpoint_ip)
        if not local and network.subnet_of(ip) is None:
            raise WireError(f"{ip} is not in a subnet of the network")
        vip = ip_address(record.virtual_ip) if record.virtual_ip else None
        subnet = None if vip is None else network.subnet_of(vip)
        if (
            vip is None
            or subnet is None
            or vip.version != ip.version
            or vip in {ip, subnet.gateway}
        ):
            vip = None
        if local or not self._is_local(key):
            state = PathState.REACHABLE if local else self._path_state(key)
            self._set(key, Endpoint(record=record, local=local, vip=vip, path_state=state))

    def remove(self, key: str, *, local: bool = False) -> None:
        if local == self._is_local(key):
            self._set(key, None)

    def mark_silent(self, key: str, *, restarting: bool = False) -> None:
        """Mark an endpoint's node as dead, so that other endpoints take precedence."""
        if key in self.rows and not self._is_local(key):
            self._set(key, replace(self.rows[key], silent=True, restarting=restarting))

    def set_unreachable(self, peers: Mapping[IPAddress, PathState]) -> None:
        """Set the state of each peer that this network does not reach, by tunnel address."""
        if peers != self._unreachable:
            self._unreachable = peers
            for key in tuple(self.rows):
                self._update_path_state(key)

    def is_contested(self, ip: IPAddress) -> bool:
        """Return whether a service or a live remote endpoint also has a local address."""
        remote = self.remote
        holders = (key for key, peer in remote.by_key.items() if peer.ip == ip)
        is_remote = not all(map(remote.is_stale, holders))
        return is_remote or any(row.vip == ip for row in self.rows.values())

    def is_routed(self, ip: IPAddress) -> bool:
        """Return whether an address is routed to another node."""
        return self.remote.get(ip) is not None

    def is_cut_off(self, ip: IPAddress) -> bool:
        """Return whether an address is routed to a node that gossip or the tunnel cannot reach."""
        location = self.remote.get(ip)
        if location is None:
            return False
        return self.remote.has_stale_route(ip) or location.vtep in self._unreachable

    def _path_state(self, key: str) -> PathState:
        location = self.remote.by_key.get(key)
        if location is None or not location.answers_probes:
            return PathState.REACHABLE
        return self._unreachable.get(location.vtep, PathState.REACHABLE)

    def _update_path_state(self, key: str) -> None:
        row = self.rows.get(key)
        state = self._path_state(key)
        if row is not None and not row.local and row.path_state is not state:
            self._set(key, replace(row, path_state=state))

    def put_peer(self, key: str, record: PeerRecord | None) -> None:
        """Set the location of a remote endpoint, or remove it if ``record`` is None.

        Raises WireError if the record is invalid.
        """
        before = self.remote.by_key.get(key)
        if record is None:
            self.remote.remove(key)
        else:
            self.remote.put(key, record)
            self._update_path_state(key)
        self._moved(key, before)

    def mark_peer_stale(self, key: str) -> None:
        self.remote.mark_stale(key)
        self._moved(key)

    def set_network(self, network: OverlayNetwork) -> None:
        """Replace the network's configuration, and notify the peer watchers with an empty key."""
        self.remote.network = network
        self._moved("")

    def _is_local(self, key: str) -> bool:
        return key in self.rows and self.rows[key].local

    def _set(self, key: str, endpoint: Endpoint | None) -> None:
        if self.rows.get(key) == endpoint:
            return
        if endpoint is None:
            del self.rows[key]
        else:
            self.rows[key] = endpoint
        for changed in self._watchers:
            changed(key, endpoint)

    def _moved(self, key: str, before: RemoteEndpoint | None = None) -> None:
        after = self.remote.by_key.get(key)
        addresses = [endpoint.ip for endpoint in (before, after) if endpoint is not None]
        self._members_changed(*addresses)
        for moved in self._peer_watchers:
            moved(key)

    def _members_changed(self, *addresses: IPAddress) -> None:
        for changed in self._member_watchers:
            changed((*addresses, *self._holders))  # floating addresses follow their holders
