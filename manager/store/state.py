"""The store's tables and resource allocations. Only :meth:`StoreState.change` modifies them."""

from __future__ import annotations

import copy
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address
from typing import Any

from manager.store.addresses import IN_PROGRESS, AddressPool, Subnets
from manager.store.claims import Claims, UniqueKey, claims_of, vnis_of
from manager.store.log_format import FORMAT
from manager.store.tables import (
    ClusterTable,
    ConfigTable,
    NetworkTable,
    NodeTable,
    ObjectTable,
    SchedulerLeaseTable,
    SecretTable,
    ServiceTable,
    StoredLease,
    StoreObject,
    TableId,
    TaskTable,
    name_of,
    with_networks,
)
from manager.store.undo import UndoLog
from swarm.contract import VNI_OPTION
from swarm.errors import ConflictError, InvalidArgumentError, PreconditionError
from swarm.model import (
    Cluster,
    Config,
    IPAMConfig,
    Network,
    Node,
    Secret,
    Service,
    Task,
)

TABLE_IDS: dict[type[StoreObject], TableId] = {
    Cluster: TableId.CLUSTER,
    Node: TableId.NODE,
    Network: TableId.NETWORK,
    Service: TableId.SERVICE,
    Task: TableId.TASK,
    Secret: TableId.SECRET,
    Config: TableId.CONFIG,
    StoredLease: TableId.LEASE,
}


class StoreState:
    """All of the cluster's objects, and the resources allocated to them.

    Attributes:
        pools: the address pools of each network, one per subnet, keyed by network ID.
        subnets: the subnets of all networks.
        last_vni: the last VNI that was allocated in order, or 0.
        last_ports: the last sequentially allocated published port for each protocol, such as
            ``tcp``.
        format: the highest format that the log has had.
    """

    def __init__(self) -> None:
        self.clusters = ClusterTable()
        self.nodes = NodeTable()
        self.networks = NetworkTable()
        self.services = ServiceTable()
        self.tasks = TaskTable()
        self.secrets = SecretTable()
        self.configs = ConfigTable()
        self.scheduler_leases = SchedulerLeaseTable()
        self.tables: dict[TableId, ObjectTable[Any]] = {
            table.id: table
            for table in (
                self.clusters,
                self.nodes,
                self.networks,
                self.services,
                self.tasks,
                self.secrets,
                self.configs,
                self.scheduler_leases,
            )
        }
        self.pools: dict[str, tuple[AddressPool, ...]] = {}
        self.subnets = Subnets()
        self.last_vni = 0
        self.format = FORMAT
        self.last_ports: dict[str, int] = {}
        self._holders: dict[UniqueKey, str] = {}

    def copy(self) -> StoreState:
        """Return a copy that shares only immutable objects with this state."""
        state = copy.copy(self)
        state.tables = {table_id: table.copy() for table_id, table in self.tables.items()}
        for name, table in vars(self).items():
            if isinstance(table, ObjectTable):
                setattr(state, name, state.tables[table.id])
        state.pools = {
            key: tuple(map(AddressPool.copy, pools)) for key, pools in self.pools.items()
        }
        state.subnets = self.subnets.copy()
        state.last_ports = self.last_ports.copy()
        state._holders = self._holders.copy()  # noqa: SLF001
        return state

    def table_of(self, item: StoreObject) -> ObjectTable[Any]:
        """Return the table that an object belongs to."""
        return self.tables[TABLE_IDS[type(item)]]

    def holder(self, key: UniqueKey) -> str | None:
        """Return the ID of the object that owns a name, VNI or port, or None if it is free."""
        return self._holders.get(key)

    def change(
        self, old: StoreObject | None, new: StoreObject | None, now: int, undo: UndoLog
    ) -> None:
        """Replace ``old`` with ``new``. ``old`` is None to create, and ``new`` is None to delete.

        If this raises, nothing has changed.

        Args:
            old: the object before.
            new: the object after.
            now: the transaction's time, in nanoseconds since the epoch.
            undo: the log in which to record how to undo the change.

        Raises:
            ConflictError: another object has the name, VNI, port, subnet or address.
            PreconditionError: other objects use addresses of the network.
            NotFoundError: an address belongs to an unknown network.
            InvalidArgumentError: malformed, or an address is not in its network.
        """
        item = new or old
        assert item is not None  # noqa: S101  # one of the two exists
        before = claims_of(old)
        after = claims_of(new)
        self._check_addresses(before, after)
        if not isinstance(item, Task):  # tasks claim only addresses
            self._check_keys(after, item)
            self._check_subnets(before, after, item)
        if isinstance(item, Network):
            self._change_pools(old, new, undo)
        for key in before.keys - after.keys:
            undo.put(self._holders, key, None)
        for key in after.keys - before.keys:
            undo.put(self._holders, key, item.id)
        for subnet in before.subnets - after.subnets:
            self.subnets.remove(subnet)
            undo.add(self.subnets.add, subnet, item.id)
        for subnet in after.subnets - before.subnets:
            self.subnets.add(subnet, item.id)
            undo.add(self.subnets.remove, subnet)
        if before.addresses != after.addresses:
            self._change_addresses(before, after, item, now, undo)
        if isinstance(new, Network):
            self._advance_vni_cursor(new, after.keys - before.keys, undo)
        elif isinstance(new, Service):
            self._advance_port_cursors(new, after.keys - before.keys, undo)
        table = self.table_of(item)
        table.replace(old, new)
        undo.add(table.replace, new, old)
        if isinstance(old, Network) and isinstance(new, Network):
            self._update_attachments(old, new, undo)

    def check(self, item: StoreObject) -> None:
        """Check that no other object owns the name, VNIs, ports or subnets of ``item``.

        Raises:
            ConflictError: another object has one of them.
            InvalidArgumentError: the input is malformed.
        """
        before = claims_of(self.table_of(item).get(item.id))
        after = claims_of(item)
        self._check_keys(after, item)
        self._check_subnets(before, after, item)

    # Checks ---------------------------------------------------------------------------------------

    def _check_keys(self, after: Claims, item: StoreObject) -> None:
        taken = [key for key in after.keys if self._holders.get(key, item.id) != item.id]
        if not taken:
            return
        # The order of a set differs between processes, but every replica must give the same error.
        key = min(taken, key=str)
        holder = self._holders[key]
        match key:
            case ("ingress", _):
                text = f"ingress network ({holder}) is already present"
            case ("vni", number):
                text = f"VNI {number} is in use by network {self._network_name(holder)}"
            case ("port", str(protocol), number):
                name = self.services.require(holder).spec.annotations.name
                text = (
                    f"port {number}/{protocol} is already in use by service {name!r} ({holder})"
                    " as an ingress port"
                )
            case _:
                text = f"{key[0]} with name {name_of(item)} already exists"
        raise ConflictError(text)

    def _check_subnets(self, before: Claims, after: Claims, item: StoreObject) -> None:
        for subnet in sorted(after.subnets - before.subnets, key=str):
            other = self.subnets.overlap(subnet, but=item.id)
            if other is not None:
                raise ConflictError(
                    f"subnet {subnet} overlaps with {other.subnet} of network"
                    f" {self._network_name(other.owner)}"
                    " (Pool overlaps with other one on this address space)"
                )

    def _check_addresses(self, before: Claims, after: Claims) -> None:
        for network_id, version, number in sorted(after.addresses - before.addresses):
            pool = self._pool_of(network_id, version, number)
            holder = pool.holders.get(number)
            if holder is not None and holder != IN_PROGRESS:
                raise ConflictError(
                    f"address {pool.address(number)} on network {self._network_name(network_id)}"
                    f" is in use by {holder}"
                )

    def _pool_of(self, network_id: str, version: int, number: int) -> AddressPool:
        for pool in self.pools.get(network_id, ()):
            if pool.covers(version, number):
                return pool
        network = self.networks.require(network_id)
        subnets = ", ".join(str(pool.subnet) for pool in self.pools.get(network_id, ()))
        address = IPv4Address(number) if version == 4 else IPv6Address(number)
        raise InvalidArgumentError(
            f"{address} is not in a subnet of network {network.spec.annotations.name or network_id}"
            f" ({subnets or 'it has none'})"
        )

    def _network_name(self, network_id: str) -> str:
        network = self.networks.get(network_id)
        name = network.spec.annotations.name if network else ""
        return name or network_id

    # Changes --------------------------------------------------------------------------------------

    def _change_pools(
        self, old: StoreObject | None, new: StoreObject | None, undo: UndoLog
    ) -> None:
        """Create the address pools of new subnets, and delete those of removed ones."""
        item = new or old
        assert item is not None  # noqa: S101  # one of the two exists
        current = self.pools.get(item.id, ())
        kept = list(zip(_subnet_configs(old), current, strict=True))
        pools = []
        for config in _subnet_configs(new):
            matching = (pool for old_config, pool in kept if old_config == config)
            pools.append(next(matching, None) or AddressPool(config))
        if any(pool.in_use for pool in current if pool not in pools):
            raise PreconditionError(f"network {item.id} is in use")
        undo.put(self.pools, item.id, tuple(pools) or None)

    def _update_attachments(self, old: Network, new: Network, undo: UndoLog) -> None:
        """Update the copies of a network that are embedded in nodes and tasks.

        Watchers are notified only of the changed nodes. There may be many more tasks, and agents
        use the newest copy that they have.
        """
        for node in self.nodes.by_network(new.id):
            changed = replace(node, attachments=with_networks(node.attachments, {new.id: new}))
            self.nodes.put_same_keys(changed)
            undo.add(self.nodes.put_same_keys, node)
        self.tasks.embed(new)
        undo.add(self.tasks.embed, old)

    def _change_addresses(
        self, before: Claims, after: Claims, item: StoreObject, now: int, undo: UndoLog
    ) -> None:
        # Sorted, so that every replica gets the same cursors and resting addresses.
        for network_id, version, number in sorted(before.addresses - after.addresses):
            self._pool_of(network_id, version, number).release(number, now, undo)
        holder = f"{TABLE_IDS[type(item)].noun} {item.id}"
        for network_id, version, number in sorted(after.addresses - before.addresses):
            self._pool_of(network_id, version, number).take(
                number, holder, undo, in_order=(version, number) not in after.requested
            )

    def _advance_vni_cursor(
        self, network: Network, added: frozenset[UniqueKey], undo: UndoLog
    ) -> None:
        config = network.spec.driver_config
        requested = bool(config and config.options.get(VNI_OPTION))
        vnis = vnis_of(network.driver_state)
        if vnis and not requested and ("vni", vnis[-1]) in added:
            undo.add(setattr, self, "last_vni", self.last_vni)
            self.last_vni = vnis[-1]

    def _advance_port_cursors(
        self, service: Service, added: frozenset[UniqueKey], undo: UndoLog
    ) -> None:
        spec = service.spec.endpoint
        spec_ports = spec.ports if spec else ()
        requested = {(port.protocol, port.published_port) for port in spec_ports}
        for port in service.endpoint.ports if service.endpoint else ():
            name = port.protocol.name.lower()
            allocated = (port.protocol, port.published_port) not in requested
            if allocated and ("port", name, port.published_port) in added:
                undo.put(self.last_ports, name, port.published_port)


def _subnet_configs(item: StoreObject | None) -> tuple[IPAMConfig, ...]:
    configs = item.ipam.configs if isinstance(item, Network) and item.ipam else ()
    return tuple(config for config in configs if config.subnet)
