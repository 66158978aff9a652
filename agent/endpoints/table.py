"""What the endpoints of a network are called, and where they are. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_address

from agent.dataplane import OverlayNetwork, RemoteEndpoint
from agent.endpoints.remote import RemoteEndpoints
from agent.gossip.records import EndpointRecord, Owner, PeerRecord
from swarm.errors import WireError
from swarm.util.ip import IPAddress


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """One address of a container.

    Attributes:
        record: its names, service and ports.
        local: it is on this node.
        silent: its node does not respond.
        vip: the record's virtual IP, if it is a possible one.
    """

    record: EndpointRecord
    local: bool
    silent: bool = False
    vip: IPAddress | None = None

    @property
    def ip(self) -> IPAddress:
        return ip_address(self.record.endpoint_ip)


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkMember:
    """The container that has an address, for network policies.

    Attributes:
        owner: None if its node does not publish it.
        local: it is on this node.
        pending: the engine has not reported its labels yet.
        outbound: the name of its outbound interface and its rules, if it is local and started with any.
    """

    owner: Owner | None
    local: bool = False
    pending: bool = False
    outbound: tuple[str, str] | None = None


class EndpointTable:
    """The endpoints of one network, by gossip key. Watchers are called during a change, in the order they were added.

    Attributes:
        rows: the endpoints that have a name.
        remote: where those of other nodes are; it has the ``network``.
        local: who has the addresses on this node.
    """

    def __init__(self, network: OverlayNetwork, vtep: IPAddress) -> None:
        self.rows: dict[str, Endpoint] = {}
        self.remote = RemoteEndpoints(network, vtep)
        self.local: dict[IPAddress, NetworkMember] = {}
        self._holders: Mapping[IPAddress, IPAddress] = {}
        self._member_watchers: list[Callable[[Collection[IPAddress]], None]] = []
        self._watchers: list[Callable[[str, Endpoint | None], None]] = []
        self._peer_watchers: list[Callable[[str], None]] = []

    def watch(self, changed: Callable[[str, Endpoint | None], None]) -> None:
        """Report all rows, and then each change; None for a row that is gone."""
        self._watchers.append(changed)
        for key, endpoint in self.rows.items():
            changed(key, endpoint)

    def watch_peers(self, moved: Callable[[str], None]) -> None:
        """Report the key of each endpoint that appears in, moves in or leaves :attr:`remote`."""
        self._peer_watchers.append(moved)

    def watch_members(self, changed: Callable[[Collection[IPAddress]], None]) -> None:
        """Report the addresses whose :meth:`member` may have changed."""
        self._member_watchers.append(changed)

    def addresses(self) -> list[IPAddress]:
        """Return all that have a :meth:`member`."""
        return [*self.local, *self._holders, *(each.ip for each in self.remote)]

    def member(self, address: IPAddress) -> NetworkMember | None:
        """Return who has an address: a remote one belongs to the record that its route follows."""
        address = self._holders.get(address, address)
        record = self.remote.record(address)
        return self.local.get(address) if record is None else NetworkMember(owner=record.owner)

    def put_local(self, addresses: Collection[IPAddress], member: NetworkMember | None) -> None:
        """Note who has addresses on this node; None if nobody has any more."""
        if member is None:
            self.remote.remove_local(addresses)
            for address in addresses:
                self.local.pop(address, None)
        else:
            self.remote.add_local(addresses)
            self.local.update(dict.fromkeys(addresses, member))
        self._members_changed(*addresses)

    def set_holders(self, holders: Mapping[IPAddress, IPAddress]) -> None:
        """Let each floating address belong to the member that has another address."""
        before, self._holders = self._holders, holders
        self._members_changed(*before)

    def put(self, key: str, record: EndpointRecord, *, local: bool = False) -> None:
        """Add or replace a row. After a restart, this node's own records may return from gossip; they are ignored.

        Raises:
            WireError: another node's record has an address outside the network.
        """
        network, ip = self.remote.network, ip_address(record.endpoint_ip)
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
            self._set(key, Endpoint(record=record, local=local, vip=vip))

    def remove(self, key: str, *, local: bool = False) -> None:
        if local == self._is_local(key):
            self._set(key, None)

    def mark_silent(self, key: str) -> None:
        """Prefer any other endpoint to one whose node is dead."""
        if key in self.rows and not self._is_local(key):
            self._set(key, replace(self.rows[key], silent=True))

    def put_peer(self, key: str, record: PeerRecord | None) -> None:
        """Note where an endpoint of another node is; None if it is gone. Raises WireError if that cannot be true."""
        before = self.remote.by_key.get(key)
        if record is None:
            self.remote.remove(key)
        else:
            self.remote.put(key, record)
        self._moved(key, before)

    def mark_peer_stale(self, key: str) -> None:
        self.remote.mark_stale(key)
        self._moved(key)

    def set_network(self, network: OverlayNetwork) -> None:
        """Use a newer description of the network; peer watchers get an empty key."""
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
        self._members_changed(*(each.ip for each in (before, self.remote.by_key.get(key)) if each))
        for moved in self._peer_watchers:
            moved(key)

    def _members_changed(self, *addresses: IPAddress) -> None:
        for changed in self._member_watchers:
            changed((*addresses, *self._holders))  # these may be among the holders
