"""Allocates the IP addresses of tasks, services and load balancers.

Source: libnetwork ``ipams/defaultipam`` (addresses are handed out in order, not lowest free first)
and SwarmKit ``manager/allocator/network.go``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from manager.cluster.network_spec import driver_of, is_local
from manager.cluster.service_addressing import addressing_of
from manager.cluster.subnets import grow_network
from manager.store import Address, AddressPool, Transaction, View, name_of, parse_address
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import (
    ConflictError,
    ExhaustedError,
    InvalidArgumentError,
    PreconditionError,
)
from swarm.model import Network, NetworkAttachment, Task

MAX_REQUESTED: Final = 16
"""Maximum number of addresses that one attachment may request."""


class AddressTakenError(ConflictError):
    """Raised when a requested address is in use. ``holder`` names its owner, as in ``task ID``."""

    address = ""
    holder = ""


def allocate_addresses(
    tx: Transaction,
    network: Network,
    requested: Sequence[str] = (),
    *,
    own: Collection[Address] = (),
) -> tuple[str, ...]:
    """Allocate the addresses of one attachment: IPv4 and, on a dual-stack network, IPv6.

    The transaction must store them in a task, node or service. They are freed when that object is
    deleted or changed, or when the task ends; there is no separate release. Node-local networks
    have no addresses to allocate.

    Args:
        tx: the transaction.
        network: an allocated network.
        requested: at most one address per IP version, with or without a prefix length.
        own: the addresses that are reserved for this attachment.

    Returns:
        Addresses with the subnet's prefix length, IPv4 first.
    """
    network = tx.networks.require(network.id)
    name = network.spec.annotations.name or network.id
    wanted = _parse_requested(requested)
    if is_local(network.spec):
        if wanted:
            raise InvalidArgumentError(
                f"network {name} ({driver_of(network.spec)}) assigns addresses on each node;"
                " none can be requested here"
            )
        return ()
    pools = tx.pools(network.id)
    if not pools:
        raise PreconditionError(f"network {name} has no subnets yet")
    addresses = []
    for version in sorted({pool.subnet.version for pool in pools} | set(wanted)):
        family = [pool for pool in pools if pool.subnet.version == version]
        if version in wanted:
            if wanted[version] not in own and any(wanted[version] in pool for pool in family):
                check_unreserved(tx, network, wanted[version])
            addresses.append(_take_requested(tx, network, family, wanted[version]))
        else:
            addresses.append(_take_next(tx, family) or _take_from_new_subnet(tx, network, version))
    return tuple(addresses)


def assign_load_balancer(
    tx: Transaction, node_id: str, network: Network, *, from_end: bool = False
) -> None:
    """Add a network to a node's attachments, with a load-balancer address if the node needs one.

    Every node needs one on the ingress network. Docker engines also reject tasks on other networks
    without it, whereas our agents only use the attachment to follow the network.

    Args:
        tx: the transaction.
        node_id: the node.
        network: the ingress network, or one that a task of the node uses.
        from_end: take the last free address, because users are choosing the first ones.
    """
    if is_local(network.spec):
        return
    node = tx.nodes.require(node_id)
    engine = node.description.engine if node.description else None
    is_own_agent = engine is not None and AGENT_VERSION_LABEL in engine.labels
    needs_address = network.spec.ingress or not is_own_agent
    others = []
    for existing in node.attachments:
        if existing.network.id != network.id:
            others.append(existing)
        elif existing.addresses or not needs_address:
            return
    addresses: tuple[str, ...] = ()
    if needs_address:
        addresses = allocate_addresses(tx, network, _last_free(tx, network) if from_end else ())
    attachment = NetworkAttachment(network=network, addresses=addresses)
    tx.update(replace(node, attachments=(*others, attachment)))


def _last_free(tx: Transaction, network: Network) -> list[str]:
    """Return the last free address of each IP version, in the first subnet that has one."""
    addresses: dict[int, str] = {}
    for pool in tx.pools(network.id):
        version = pool.subnet.version
        for number in range(pool.high, pool.low - 1, -1):
            if number not in pool.holders and not tx.services.reserves(version, number):
                addresses.setdefault(version, pool.text(number))
                break
    return list(addresses.values())


def free_load_balancers(tx: Transaction, node_id: str, networks: Iterable[Network]) -> None:
    """Free a node's load-balancer addresses on networks that its tasks no longer use."""
    unused = {
        network.id
        for network in networks
        if not network.spec.ingress and not tx.tasks.count_on_node(node_id, network.id)
    }
    node = tx.nodes.get(node_id)
    if node is not None and unused:
        kept = tuple(
            attachment for attachment in node.attachments if attachment.network.id not in unused
        )
        tx.update(replace(node, attachments=kept))


def holder_of(view: View, network: Network, address: Address) -> str | None:
    """Return the owner of an address, such as ``task ID`` or ``the gateway``, or None if free."""
    for pool in view.pools(network.id):
        if address in pool:
            return pool.holders.get(int(address))
    return None


def address_in_use(view: View, network: Network, address: Address) -> AddressTakenError:
    """Build the error for an address that is in use, naming the object that has it."""
    holder = holder_of(view, network, address) or ""
    _, _, object_id = holder.partition(" ")
    item = view.tasks.get(object_id) or view.services.get(object_id) or view.nodes.get(object_id)
    name = name_of(item) if item else ""
    if isinstance(item, Task) and item.spec.attachment is not None:
        node = view.nodes.get(item.node_id)
        hostname = name_of(node) if node else ""
        name = f"a container on {hostname or item.node_id}"
    text = f"in use by {holder} ({name})" if name else f"in use by {holder}"
    return _taken(network, address, holder, text)


def check_unreserved(view: View, network: Network, address: Address, *, but: str = "") -> None:
    """Raise AddressTakenError if a service has reserved an address.

    The service with the ID ``but`` is ignored.
    """
    for service in view.services.reserving(address):
        if service.id != but:
            slot = dict(addressing_of(service.spec).fixed()).get(address)
            if slot is None:
                use = "for a rollback"
            elif slot == 0:
                use = "as the virtual address"
            else:
                use = f"for slot {slot}"
            text = f"reserved {use} of service {name_of(service)}"
            raise _taken(network, address, f"service {service.id}", text)


def _taken(network: Network, address: Address, holder: str, text: str) -> AddressTakenError:
    error = AddressTakenError(
        f"address {address} on network {name_of(network) or network.id} is {text}"
    )
    error.address = str(address)
    error.holder = holder
    return error


def _parse_requested(requested: Sequence[str]) -> dict[int, Address]:
    """Return the requested address of each IP version."""
    if len(requested) > MAX_REQUESTED:
        raise InvalidArgumentError(f"at most {MAX_REQUESTED} addresses may be requested")
    by_version: dict[int, Address] = {}
    for address in map(parse_address, filter(None, requested)):
        if by_version.setdefault(address.version, address) != address:
            raise InvalidArgumentError(
                f"only one IPv{address.version} address may be requested, not both"
                f" {by_version[address.version]} and {address}"
            )
    return by_version


def _take_requested(
    tx: Transaction, network: Network, pools: list[AddressPool], address: Address
) -> str:
    name = name_of(network) or network.id
    for pool in pools:
        if address in pool:
            if int(address) in pool.holders:
                raise address_in_use(tx, network, address)
            tx.take_address(pool, int(address), in_order=False)
            return pool.text(int(address))
    subnets = ", ".join(str(pool.subnet) for pool in pools) or f"no IPv{address.version} subnet"
    raise InvalidArgumentError(f"address {address} is not in network {name} ({subnets})")


def _take_next(tx: Transaction, pools: Iterable[AddressPool]) -> str:
    """Allocate the next free address, or return an empty string if the pools are full."""
    for pool in pools:
        number = pool.next_free(tx.now, partial(tx.services.reserves, pool.subnet.version))
        if number is not None:
            tx.take_address(pool, number, in_order=True)
            return pool.text(number)
    return ""


def _take_from_new_subnet(tx: Transaction, network: Network, version: int) -> str:
    if version != 4:
        raise ExhaustedError(f"no IPv6 address is left on network {network.spec.annotations.name}")
    grow_network(tx, network)
    new_pool = tx.pools(network.id)[-1]
    return _take_next(tx, [new_pool])
