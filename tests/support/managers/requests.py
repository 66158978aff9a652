"""Client writes. Each class derives the possible states of its objects from a result."""

from __future__ import annotations

import abc
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from manager.cluster.addresses import allocate_addresses, free_load_balancers
from manager.cluster.errors import NameConflictError
from manager.cluster.networks import create_network, remove_network
from manager.cluster.tasks import attach_container, delete_task
from manager.store import TableId, Transaction
from support.managers.histories import Step
from support.managers.ledger import ENDED, LIST, Effect, Key, known_of, listed
from swarm.contract import VNI_OPTION
from swarm.errors import ConflictError, NotFoundError, PreconditionError, SwarmError
from swarm.model import (
    Annotations,
    Driver,
    Endpoint,
    IPAMConfig,
    IPAMOptions,
    Network,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    Service,
    ServiceSpec,
    Task,
    TaskState,
    VirtualIP,
)

PORTS = range(30000, 30006)
"""Published ports; few, so that services compete for them."""

VNIS = (0, 0, 5000, 5001)
SUBNETS = ("", "", "10.9.0.0/24", "10.9.0.128/25", "10.9.1.0/24")
"""What networks request; also few."""

Rule = tuple[Key, str, Step]
"""An object, a description of what happened to it, and what this means for its state."""


def only(before: Callable[[Any], bool], after: Callable[[Any], Hashable] = lambda s: s) -> Step:
    """Return the step of a call that requires a certain state and leads to another."""
    return lambda state: (after(state),) if before(state) else ()


def is_absent(state: Any) -> bool:
    """A task that has ended may also have been deleted since."""
    return state in {None, ENDED}


def seen(key: Key, value: object) -> Step:
    """Return the step of a read with this result."""
    if key[0] == "task" and value is None:
        return only(is_absent)
    return only(lambda state: state == value)


class Request(abc.ABC):
    """A write of a client."""

    @abc.abstractmethod
    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        """Do it in a transaction; what it makes gets the id ``made``. Return what is told."""

    @abc.abstractmethod
    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        """Say what it means that the request took effect so."""

    @abc.abstractmethod
    def told(self, effect: Effect) -> object:
        """Return what ``build`` must have returned if the request took effect so."""

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        yield from ()


@dataclass(frozen=True, slots=True)
class CreateNetwork(Request):
    """Create a network, with a given or any VNI (0) and subnet (empty)."""

    name: str
    vni: int = 0
    subnet: str = ""

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        spec = NetworkSpec(annotations=Annotations(name=self.name), attachable=True)
        if self.vni:
            options = {VNI_OPTION: str(self.vni)}
            spec = replace(spec, driver_config=Driver(name="overlay", options=options))
        if self.subnet:
            ipam = IPAMOptions(configs=(IPAMConfig(subnet=self.subnet),))
            spec = replace(spec, ipam=ipam)
        return _network_told(create_network(tx, spec, network_id=made))

    def told(self, effect: Effect) -> object:
        network = effect.made(TableId.NETWORK)
        assert isinstance(network, Network)
        return _network_told(network)

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        network = effect.made(TableId.NETWORK)
        assert network is not None
        step = only(lambda state: state is None, lambda _: network.id)
        yield ("network", self.name), f"create {network.id}", step

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        if isinstance(error, NameConflictError):
            yield ("network", self.name), "create: taken", only(lambda state: state is not None)


def _network_told(network: Network) -> object:
    assert network.driver_state is not None
    assert network.ipam is not None
    options = tuple(network.driver_state.options.items())
    return network.id, options, tuple(config.subnet for config in network.ipam.configs)


@dataclass(frozen=True, slots=True)
class RemoveNetwork(Request):
    name: str

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        network = tx.networks.find(self.name)
        if network is None:
            raise NotFoundError(f"network {self.name} not found")
        remove_network(tx, network.id)
        return network.id

    def told(self, effect: Effect) -> object:
        network = effect.deleted(TableId.NETWORK)
        assert network is not None
        return network.id

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        gone = self.told(effect)
        step = only(lambda state: state == gone, lambda _: None)
        yield ("network", self.name), f"remove {gone}", step

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        key = ("network", self.name)
        if isinstance(error, NotFoundError):
            yield key, "remove: not found", only(lambda state: state is None)
        elif isinstance(error, PreconditionError):
            yield key, "remove: in use", only(lambda state: state is not None)


@dataclass(frozen=True, slots=True)
class Attach(Request):
    """Attach a container to a network, with any address or the one at position ``wish``."""

    node: str
    name: str
    wish: int = 0

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        asked: tuple[str, ...] = ()
        network = tx.networks.find(self.name)
        if network is None:
            raise NotFoundError(f"network {self.name} not found")
        pools = tx.pools(network.id)
        if self.wish:
            asked = (str(pools[0].address(pools[0].low + self.wish)),)
        config = NetworkAttachmentConfig(target=self.name, addresses=asked)
        task = attach_container(tx, config, node_id=self.node, container_id="c", task_id=made)
        return task.id, network.id, known_of(task)

    def told(self, effect: Effect) -> object:
        task = effect.made(TableId.TASK)
        assert isinstance(task, Task)
        return task.id, task.networks[0].network.id, known_of(task)

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        task = effect.made(TableId.TASK)
        assert isinstance(task, Task)
        network_id = task.networks[0].network.id
        addresses = known_of(task)
        text = f"attach {task.id} {addresses}"
        yield ("network", self.name), text, only(lambda state: state == network_id)
        yield ("task", task.id), text, only(lambda state: state is None, lambda _: addresses)
        for address in task.networks[0].addresses:
            step = only(lambda state: state is None, lambda _: task.id)
            yield ("address", network_id, address), text, step

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        if isinstance(error, NotFoundError) and self.name in str(error):
            step = only(lambda state: state is None)
            yield ("network", self.name), "attach: not found", step


@dataclass(frozen=True, slots=True)
class Detach(Request):
    """Delete a task, or note that it has ended."""

    task: str
    end: bool = False

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        task = tx.tasks.require(self.task)
        if self.end and known_of(task) == ENDED:
            raise NotFoundError(f"task {self.task} has ended already")
        if self.end:
            status = replace(task.status, state=TaskState.COMPLETE)
            tx.update(replace(task, status=status))
        else:
            delete_task(tx, task)
        return task.id

    def told(self, effect: Effect) -> object:
        return self.task

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        task = next(c.old for c in effect.changes if c.table is TableId.TASK)
        assert isinstance(task, Task)
        text = f"{'end' if self.end else 'detach'} {self.task}"
        after = ENDED if self.end else None
        yield ("task", self.task), text, only(lambda state: state is not None, lambda _: after)
        if known_of(task) != ENDED:
            for address in task.networks[0].addresses:
                key = "address", task.networks[0].network.id, address
                yield key, text, only(lambda state: state == self.task, lambda _: None)

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        if isinstance(error, NotFoundError) and self.task in str(error):
            yield ("task", self.task), "detach: not found", only(is_absent)


@dataclass(frozen=True, slots=True)
class Publish(Request):
    """Create a service with a virtual IP and the first free port."""

    name: str
    network: str

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        if tx.services.find(self.name):
            raise NameConflictError(f"service {self.name} already exists")
        network = tx.networks.find(self.network)
        if network is None:
            raise NotFoundError(f"network {self.network} not found")
        port = next((each for each in PORTS if tx.holder(("port", "tcp", each)) is None), None)
        if port is None:
            raise ConflictError("all ports are taken")
        (address,) = allocate_addresses(tx, network)
        tx.create(
            Service(
                id=made,
                spec=ServiceSpec(annotations=Annotations(name=self.name)),
                endpoint=Endpoint(
                    ports=(PortConfig(target_port=80, published_port=port),),
                    virtual_ips=(VirtualIP(network_id=network.id, addr=address),),
                ),
            )
        )
        return made, port, address

    def told(self, effect: Effect) -> tuple[str, int, str]:
        service = effect.made(TableId.SERVICE)
        assert isinstance(service, Service)
        assert service.endpoint is not None
        (port,), (vip,) = service.endpoint.ports, service.endpoint.virtual_ips
        return service.id, port.published_port, vip.addr

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        service = effect.made(TableId.SERVICE)
        assert isinstance(service, Service)
        made, port, address = self.told(effect)
        text = f"publish {made} {port} {address}"
        free = only(lambda state: state is None, lambda _: service.id)
        yield ("service", self.name), text, free
        yield ("port", str(port)), text, free

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        if isinstance(error, NameConflictError):
            step = only(lambda state: state is not None)
            yield ("service", self.name), "publish: taken", step


@dataclass(frozen=True, slots=True)
class Withdraw(Request):
    name: str

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        service = tx.services.find(self.name)
        if service is None:
            raise NotFoundError(f"service {self.name} not found")
        tx.delete(service)
        return service.id

    def told(self, effect: Effect) -> object:
        service = effect.deleted(TableId.SERVICE)
        assert service is not None
        return service.id

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        service = effect.deleted(TableId.SERVICE)
        assert isinstance(service, Service)
        assert service.endpoint is not None
        gone = only(lambda state: state == service.id, lambda _: None)
        yield ("service", self.name), f"withdraw {service.id}", gone
        port = str(service.endpoint.ports[0].published_port)
        yield ("port", port), f"withdraw {service.id}", gone

    def refused(self, error: SwarmError) -> Iterator[Rule]:
        if isinstance(error, NotFoundError):
            step = only(lambda state: state is None)
            yield ("service", self.name), "withdraw: not found", step


@dataclass(frozen=True, slots=True)
class Append(Request):
    """Append the request's id to a list. This shows duplicates and a wrong order."""

    node: str

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        node = tx.nodes.require(self.node)
        old = node.spec.annotations
        labels = {**old.labels, LIST: " ".join((*listed(node), request_id))}
        spec = replace(node.spec, annotations=replace(old, labels=labels))
        tx.update(replace(node, spec=spec))
        return (*listed(node), request_id)

    def told(self, effect: Effect) -> object:
        return known_of(effect.changes[0].new)

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        whole = self.told(effect)
        assert isinstance(whole, tuple)
        step = only(lambda state: state == whole[:-1], lambda _: whole)
        yield ("node", self.node), f"append {request_id}", step


@dataclass(frozen=True, slots=True)
class Sync(Request):
    """A write that changes nothing."""

    node: str

    def build(self, tx: Transaction, made: str, request_id: str) -> object:
        free_load_balancers(tx, self.node, tx.networks.all())
        return self.node

    def told(self, effect: Effect) -> object:
        return self.node

    def rules(self, request_id: str, effect: Effect) -> Iterator[Rule]:
        yield from ()
