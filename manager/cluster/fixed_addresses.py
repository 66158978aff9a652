"""Validates and reserves the fixed addresses that labels set for a service and its slots.

They are reserved for as long as the labels of a stored service name them
(``ServiceTable.reserving``). A reservation only steers allocation and is no claim: in the log, an
address still has one holder at a time. So managers that do not know these labels apply the same
entries with the same result.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from manager.cluster.addresses import address_in_use, check_unreserved, holder_of
from manager.cluster.network_spec import is_local
from manager.cluster.service_addressing import addressing_of
from manager.store import Address, Transaction, View, holds_addresses, parse_address
from swarm.errors import ConflictError, InvalidArgumentError
from swarm.model import Network, Service, Task, TaskState
from swarm.presence import meaning_of
from swarm.settings.addressing import ADDRESS, VIP


def check_fixed_addresses(view: View, service: Service, networks: Sequence[Network]) -> None:
    """Check that the fixed addresses in a service's labels are valid and available.

    Raises:
        InvalidArgumentError: one is not in its networks, or two are for the same interface.
        ConflictError: one has another owner, which the error names.
    """
    seen: dict[tuple[int, str, int], Address] = {}
    for address, slot in addressing_of(service.spec).fixed():
        try:
            network = _network_of(view, networks, address)
            first = seen.setdefault((slot, network.id, address.version), address)
            _check_same(network, first, address)
            check_unreserved(view, network, address, but=service.id)
            _check_holder(view, service, slot, network, address)
        except (InvalidArgumentError, ConflictError) as error:
            label = f"{ADDRESS}.{slot}" if slot else VIP
            raise type(error)(f"label {label}: {error}") from error


def _check_same(network: Network, first: Address, address: Address) -> None:
    if first != address:
        raise InvalidArgumentError(
            f"{first} and {address} are both in network {network.spec.annotations.name}; give one"
            " address for each network and IP version"
        )


def _network_of(view: View, networks: Sequence[Network], address: Address) -> Network:
    for network in networks:
        if on_network(view, network, (address,)):
            return network
    descriptions: list[str] = []
    for network in networks:
        name = network.spec.annotations.name
        descriptions.extend(f"{name} has {pool.subnet}" for pool in view.pools(network.id))
    subnets = "; ".join(descriptions)
    raise InvalidArgumentError(
        f"{address} is not in a network of the service ({subnets or 'it has no overlay network'})"
    )


def _check_holder(
    view: View, service: Service, slot: int, network: Network, address: Address
) -> None:
    holder = holder_of(view, network, address)
    if holder is None:
        _check_former_virtual_ip(view, service, network, address)
        return
    task = _task(view, holder)
    if not slot:
        is_available = holder == f"service {service.id}"
    elif task is not None and task.service_id:
        # The slot's next task waits for this one to end.
        is_predecessor = task.service_id == service.id and task.slot == slot
        is_available = is_predecessor or _is_leaving(view, task)
    else:
        is_available = False
    if not is_available:
        raise address_in_use(view, network, address)


def _check_former_virtual_ip(
    view: View, service: Service, network: Network, address: Address
) -> None:
    """Raise ConflictError if another service's tasks still use ``address`` as a virtual IP.

    After a change, the old virtual address stays in use until all tasks have been replaced.
    """
    if address in addressing_of((view.services.get(service.id) or Service()).spec).virtual_ips:
        return
    for other in view.services.by_network(network):
        if other.id == service.id or other.update_status is None:
            continue
        for task in view.tasks.by_service(other.id):
            virtual_ips = task.endpoint.virtual_ips if task.endpoint else ()
            in_use = holds_addresses(task) and not _is_leaving(view, task)
            if in_use and any(parse_address(vip.addr) == address for vip in virtual_ips):
                raise ConflictError(
                    f"address {address} remains the virtual address of service"
                    f" {other.spec.annotations.name} until its update has replaced all tasks"
                )


def on_network(view: View, network: Network, addresses: Iterable[Address]) -> list[Address]:
    """Return the ``addresses`` that lie in one of a network's subnets."""
    pools = () if is_local(network.spec) else view.pools(network.id)
    matching = []
    for address in addresses:
        if any(address in pool for pool in pools):
            matching.append(address)
    return matching


def slot_addresses(
    tx: Transaction, network: Network, fixed: Sequence[Address], requested: Sequence[str]
) -> tuple[str, ...]:
    """Return the addresses to allocate for a task: the requested ones and its slot's fixed ones.

    A fixed address is reclaimed from a stopping task whose node is down, because that node cannot
    confirm the stop.

    Raises:
        InvalidArgumentError: another address is requested in place of the slot's.
    """
    own = on_network(tx, network, fixed) if fixed else ()
    for address in own:
        for other in map(parse_address, filter(None, requested)):
            if other.version == address.version and other != address:
                raise InvalidArgumentError(f"the slot has the fixed address {address}, not {other}")
        task = _task(tx, holder_of(tx, network, address))
        if task is not None and task.service_id and _is_leaving(tx, task) and _is_lost(tx, task):
            tx.update(_without(task, address))
    return (*requested, *map(str, own))


def _task(view: View, holder: str | None) -> Task | None:
    kind, _, object_id = (holder or "").partition(" ")
    return view.tasks.get(object_id) if kind == "task" else None


def _is_leaving(view: View, task: Task) -> bool:
    return task.desired_state > TaskState.RUNNING or task.service_id not in view.services


def _is_lost(view: View, task: Task) -> bool:
    return not meaning_of(view.nodes.get(task.node_id)).runs_tasks


def _without(task: Task, address: Address) -> Task:
    networks = []
    for attachment in task.networks:
        kept = tuple(text for text in attachment.addresses if parse_address(text) != address)
        networks.append(replace(attachment, addresses=kept))
    return replace(task, networks=tuple(networks))
