"""The names that containers can resolve, by network.

A name belongs to containers, to services, or to both. A service is known by its id, so that one
that was removed and created again under the same name answers with its new address only.

A task finds the services of its own stack first, because stacks that share a network often use the
same short names.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple

from agent.dns.departures import Departure, Departures
from swarm.util.ip import IPAddress

Family = Literal["A", "AAAA"]

DEFAULT_TTL: Final = 5
"""TTL of local DNS answers, in seconds.

Docker uses 600, so its clients keep the addresses of dead tasks.
"""

TASKS_PREFIX: Final = "tasks."

ORDINARY, SLOT, IDLE = 0, 1, 2
"""Ranks of things that share a name. The lowest wins, whatever the order of their networks.

``ORDINARY`` is for containers, tasks, and services that have or should have tasks.
"""

Links = Mapping[tuple[str, str], str]
"""One container's private aliases: the name that each (network ID, alias) stands for."""

ENGINE_NETWORKS: Final = ""
"""The network ID in :data:`Links` for all networks on which only the engine knows the targets."""

NO_LINKS: Final[Links] = MappingProxyType({})

_PORT_LABELS: Final = re.compile(r"_([^.]+)\._(tcp|udp|sctp)\.(.+)")
_TASK_SUFFIX: Final = re.compile(r"\d+|[0-9a-z]{25}")
"""The last label of a slot's name and of a task's name. No top-level domain looks like that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NameRecord:
    """The names of one endpoint on one network.

    Attributes:
        name: the container's name, also returned for reverse lookups; may be empty.
        addresses: the endpoint's IPv4 and IPv6 addresses.
        service_name: empty for a container that belongs to no service.
        service_id: empty for a container that belongs to no service.
        virtual_ips: the service's virtual IPs; without any, its name resolves to all tasks (DNS
            round robin).
        aliases: additional names of the service.
        task_aliases: additional names of this container.
        disabled: the task is shutting down. Its own names are gone; those of its slot and its
            service stay until it is removed.
        starting: the task does not serve yet. It has its own names, but the service's name does not
            lead to it.
        fallback: the task does not serve yet, but has all names that nothing else has, even if it
            is ``disabled`` or ``starting``.
        silent: its node's agent does not respond. Its names count only while nothing else has them.
        unreachable: its node cannot be reached, so DNS round robin prefers other tasks.
        idle: the service may be without tasks on purpose. While it is, everything else that has one
            of its names takes precedence.
        stack: the service's stack. Only the records from the managers have it.
        ports: name, protocol and number of the ports that SRV records can be requested for.
        weight: the task's share of the connections.
    """

    name: str
    addresses: tuple[IPAddress, ...]
    service_name: str = ""
    service_id: str = ""
    virtual_ips: tuple[IPAddress, ...] = ()
    aliases: tuple[str, ...] = ()
    task_aliases: tuple[str, ...] = ()
    disabled: bool = False
    starting: bool = False
    fallback: bool = False
    silent: bool = False
    unreachable: bool = False
    idle: bool = False
    stack: str = ""
    ports: tuple[tuple[str, str, int], ...] = ()
    weight: int = 1

    @property
    def slot(self) -> str:
        """The task's slot number, from an alias or its name ``SERVICE.SLOT.ID``, or ""."""
        if not self.service_id:
            return ""
        prefix = f"{self.service_name}."
        name_without_id, _, _ = self.name.rpartition(".")
        for name in (*reversed(self.task_aliases), name_without_id):
            if name.startswith(prefix) and is_slot(name[len(prefix) :]):
                return name[len(prefix) :]
        return ""


class ServiceRecord(NamedTuple):
    """An SRV record, with the addresses of its target."""

    target: str
    port: int
    weight: int
    addresses: tuple[IPAddress, ...]


class Match(NamedTuple):
    """The addresses of a name on one network."""

    rank: int
    addresses: set[IPAddress]

    def of_version(self, version: int) -> tuple[IPAddress, ...]:
        """Return the addresses of one IP version, sorted."""
        addresses = [ip for ip in self.addresses if ip.version == version]
        if len(addresses) > 1:
            addresses.sort(key=int)
        return tuple(addresses)


_Entry = tuple[str, IPAddress, str]
"""The id of the service that has a name, an address, and the id of that address's service.

The first is empty for the name of a container or task, and the last for a standalone container.
"""
_Names = dict[str, Counter[_Entry]]
"""Maps a name to its reference-counted entries."""
_Filter = Callable[[str], bool]
"""Selects services by their ids. A standalone container has the empty id."""
_Pointers = dict[IPAddress, Counter[str]]
"""Maps an address to its reference-counted names, for reverse lookups."""


@dataclass(slots=True)
class _Network:
    """The DNS names on one network, indexed so that lookups do not scan all endpoints."""

    id: str = field(default="", compare=False)
    domain: str = ""
    ingress: bool = False
    records: dict[str, NameRecord] = field(default_factory=dict)
    direct: _Names = field(default_factory=dict)
    """Names of containers, and those of services that have a virtual address."""
    tasks: _Names = field(default_factory=dict)
    """Names that return all tasks: ``tasks.NAME``, and services without a virtual address."""
    standby: _Names = field(default_factory=dict)
    """Fallback names of tasks that are starting, stopping or on an unresponsive node.

    They are only used if nothing else has the name.
    """
    unreachable: _Names = field(default_factory=dict)
    """Round-robin names of tasks on unreachable nodes, which only precede the fallbacks."""
    fallback: _Names = field(default_factory=dict)
    """Names of starting tasks that are used if no healthy task has them."""
    absent_fallback: _Names = field(default_factory=dict)
    """The same for tasks on silent or unreachable nodes, which are the last resort."""
    slots: _Names = field(default_factory=dict)
    standby_slots: _Names = field(default_factory=dict)
    """Slot names of the tasks that are in ``standby``."""
    fallback_slots: _Names = field(default_factory=dict)
    idle: dict[str, Counter[str]] = field(default_factory=dict)
    """The ids of the idle services with each name."""
    members: dict[str, Counter[NameRecord]] = field(default_factory=dict)
    """The records of each service's tasks, by each of its names."""
    known: dict[str, Counter[str]] = field(default_factory=dict)
    """The ids of the services with each name, whether they have tasks or not."""
    stacks: dict[str, Counter[str]] = field(default_factory=dict)
    """The stack of each service that has one, by the service's id."""
    containers: _Pointers = field(default_factory=dict)
    services: _Pointers = field(default_factory=dict)

    def put(self, endpoint_id: str, after: NameRecord | None) -> None:
        before = self.records.pop(endpoint_id, None)
        if after is not None:
            self.records[endpoint_id] = after
        if before == after:
            return
        for index, key, value in self._entries(after):
            index.setdefault(key, Counter())[value] += 1
        for index, key, value in self._entries(before):
            index[key][value] -= 1
            if not index[key][value]:
                del index[key][value]
            if not index[key]:
                del index[key]

    def _entries(self, record: NameRecord | None) -> Iterator[tuple[dict[Any, Any], Any, Any]]:
        """Yield a record's index entries as (index, key, value)."""
        if record is None:
            return
        service_id = record.service_id
        services = [fold(name) for name in (record.service_name, *record.aliases) if name]
        if not service_id:
            services = []
        if record.stack:
            yield self.stacks, service_id, record.stack
        for name in services:
            yield self.known, name, service_id
            if record.idle:
                yield self.idle, name, service_id
        slot = record.slot
        slots = {f"{name}.{slot}" for name in services} if slot else set()
        direct = self.standby if record.silent else self.direct
        tasks = self.standby if record.silent else self.tasks
        round_robin = self.unreachable if record.unreachable else tasks
        preferred = self.standby if record.disabled or record.starting else direct
        # With start-first, a slot has two tasks. Its name belongs to the one that serves.
        slot_index = self.standby_slots if preferred is self.standby else self.slots
        if record.fallback:
            slot_index = self.fallback_slots
        for address in record.addresses:
            for name in slots:
                yield slot_index, name, ("", address, service_id)
        own = {fold(name) for name in (record.name, *record.task_aliases) if name} - slots
        if record.fallback:
            yield from self._fallback_entries(record, own, services)
        if not record.disabled:
            for address in record.addresses:
                for name in own:
                    yield direct, name, ("", address, service_id)
                for name in services:
                    yield self.members, name, record
                    yield tasks, TASKS_PREFIX + name, (service_id, address, service_id)
                    if not record.virtual_ips and not record.starting:
                        yield round_robin, name, (service_id, address, service_id)
                if record.name:
                    yield self.containers, address, fold(record.name)
        for address in record.virtual_ips:
            for name in services:
                yield preferred, name, (service_id, address, service_id)
            if service_id and record.service_name:
                yield self.services, address, fold(record.service_name)

    def _fallback_entries(
        self, record: NameRecord, own: set[str], services: list[str]
    ) -> Iterator[tuple[dict[Any, Any], Any, Any]]:
        """Yield the entries of a starting task with the names ``own``, and its service's names."""
        index = self.absent_fallback if record.silent or record.unreachable else self.fallback
        names = own | {TASKS_PREFIX + name for name in services}
        if not record.virtual_ips:
            names.update(services)
        for address in record.addresses:
            for name in names:
                yield index, name, (record.service_id, address, record.service_id)
            yield self.containers, address, fold(record.name)

    def services_named(self, name: str) -> set[str]:
        """Return the ids of the services for which a name is ``[tasks.]SERVICE[.SLOT]``."""
        service, _, slot = name.rpartition(".")
        forms = {name, name.removeprefix(TASKS_PREFIX), service if is_slot(slot) else name}
        return {service_id for form in forms for service_id in self.known.get(form, ())}

    def find(self, name: str, only: _Filter | None = None) -> Match | None:
        direct = _first(name, only, self.direct)
        addresses = {address for _, address, _ in direct}
        if tasks := _first(name, only, self.tasks):
            balanced = {service_id for service_id, _, _ in direct}
            addresses.update(ip for service_id, ip, _ in tasks if service_id not in balanced)
        if addresses:
            return Match(ORDINARY, addresses)
        standby = _first(name, only, self.standby)
        idle = self.idle.get(name, ())
        expected = [entry for entry in standby if entry[0] not in idle] if idle else standby
        if entries := expected or _first(
            name, only, self.unreachable, self.fallback, self.absent_fallback
        ):
            rank = ORDINARY
        elif entries := _first(name, only, self.slots, self.standby_slots, self.fallback_slots):
            rank = SLOT
        elif standby:
            return Match(IDLE, {address for _, address, _ in standby})
        else:
            return None
        return Match(rank, {address for _, address, _ in entries})


def _first(name: str, only: _Filter | None, *indexes: _Names) -> Collection[_Entry]:
    """Return a name's entries in the first index that has any of the selected services."""
    for index in indexes:
        entries: Collection[_Entry] = index.get(name, ())
        if entries and only is not None:
            selected = set(filter(only, {service_id for _, _, service_id in entries}))
            entries = [entry for entry in entries if entry[2] in selected]
        if entries:
            return entries
    return ()


class NameTable:
    """The DNS names of all containers and services on this node's networks.

    ``clock`` gives the times of departures, in monotonic seconds. By default they are all 0.

    Attributes:
        version: increases with every change.
        former_names, former_addresses: those of the records that were removed. The names of tasks
            are left out.
    """

    def __init__(self, *, ttl: int = DEFAULT_TTL, clock: Callable[[], float] = float) -> None:
        self._clock = clock
        self._networks: dict[str, _Network] = {}
        self._served = self._networks
        self.ttl: Final = ttl
        self.version = 0
        self.former_names: Departures[str] = Departures()
        self.former_addresses: Departures[IPAddress] = Departures()

    @contextmanager
    def rebuilding(self) -> Iterator[None]:
        """Keep answering from the present networks while the block removes and refills them.

        If the block fails, they keep answering until another one has succeeded.
        """
        self._served = dict(self._served)
        yield
        self._served = self._networks
        self.version += 1

    def set_network(self, network_id: str, name: str, *, ingress: bool = False) -> None:
        """Set a network's name, for ``NAME.NETWORK``.

        Nothing is resolved on the ingress network.
        """
        network = self._networks.setdefault(network_id, _Network(network_id))
        network.domain = fold(name)
        network.ingress = ingress
        self.version += 1

    def remove_network(self, network_id: str) -> None:
        self._networks.pop(network_id, None)
        self.version += 1

    def clear(self) -> None:
        self._networks.clear()
        self.version += 1

    def put(self, network_id: str, endpoint_id: str, record: NameRecord) -> None:
        """Add or replace an endpoint's record."""
        network = self._networks.setdefault(network_id, _Network(network_id))
        network.put(endpoint_id, record)
        self.version += 1

    def remove(self, network_id: str, endpoint_id: str) -> None:
        """Remove an endpoint's record, if there is one."""
        network = self._networks.get(network_id)
        if network is None:
            return
        if record := network.records.get(endpoint_id):
            names = (record.name, *record.task_aliases)
            if record.service_id:
                names = (record.service_name, *record.aliases)
            departure = Departure(names[0], self._clock())
            addresses = record.addresses + record.virtual_ips
            self.former_names.note(network_id, map(fold, names), departure)
            self.former_addresses.note(network_id, addresses, departure)
        network.put(endpoint_id, None)
        self.version += 1

    def former_owner(self, networks: Sequence[str], name: str) -> str:
        """Return the service or container that had a name and has left, or "" if none is known."""
        for network, label in self._candidates(networks, name.removeprefix(TASKS_PREFIX)):
            departure = self.former_names.get(network.id, label)
            if departure is not None and label not in network.known:
                return departure.owner
        return ""

    def lookup(
        self, networks: Sequence[str], name: str, family: Family, links: Links = NO_LINKS
    ) -> tuple[IPAddress, ...] | None:
        """Return the sorted addresses that :meth:`find` finds, or None for an unknown name."""
        match = self.find(networks, name, links)
        return None if match is None else match.of_version(4 if family == "A" else 6)

    def find(
        self, networks: Sequence[str], name: str, links: Links = NO_LINKS, service_id: str = ""
    ) -> Match | None:
        """Resolve a name for a container, or return None if it is unknown.

        The whole name is tried on all networks first, then as ``NAME.NETWORK``. Only the first
        match of the best rank counts. As in Docker, a link precedes all other names, and hides its
        alias on its own network.

        A name of the task's own stack never leads to another stack. While it has no ordinary match,
        it may lead to something outside all stacks, unless it :meth:`is_reserved`.

        Args:
            networks: the ids of the container's networks, in its order of preference.
            name: the name; case and a final dot do not matter.
            links: the container's links, in lower case.
            service_id: the container's service, if it is a task.
        """
        name = fold(name)
        stack = self._stack_of(networks, service_id)
        if not stack:
            return self._find(networks, name, links)
        own = self._find(networks, name, links, self._in_stack(networks, stack))
        if (own and own.rank == ORDINARY) or self.is_reserved(networks, name, service_id):
            return own
        if own is None and not self._has_service(networks, name, stack):
            return self._find(networks, name, links)
        other = self._find(networks, name, links, self._in_stack(networks, ""))
        return other if other and other.rank == ORDINARY else own

    def is_reserved(self, networks: Sequence[str], name: str, service_id: str) -> bool:
        """Return whether a task's stack has a service of this name that should have tasks."""
        stack = self._stack_of(networks, service_id)
        if not stack:
            return False
        for network, label in self._candidates(networks, fold(name)):
            for form in (label, label.removeprefix(TASKS_PREFIX)):
                expected = set(network.known.get(form, ())).difference(network.idle.get(form, ()))
                if any(map(self._in_stack(networks, stack), expected)):
                    return True
        return False

    def _has_service(self, networks: Sequence[str], name: str, stack: str) -> bool:
        """Return whether a name belongs to a service of a stack, with or without tasks."""
        return any(
            any(map(self._in_stack(networks, stack), network.services_named(label)))
            for network, label in self._candidates(networks, name)
        )

    def _in_stack(self, networks: Sequence[str], stack: str) -> _Filter:
        return lambda service_id: self._stack_of(networks, service_id) == stack

    def _stack_of(self, networks: Sequence[str], service_id: str) -> str:
        for network in self._visible(networks):
            for stack in network.stacks.get(service_id, ()):
                return stack
        return ""

    def _find(
        self, networks: Sequence[str], name: str, links: Links, only: _Filter | None = None
    ) -> Match | None:
        candidates = self._candidates(networks, name)
        best = None
        for network, label in _follow_links(candidates, links) if links else candidates:
            match = network.find(label, only)
            if match is None:
                continue
            if match.rank == ORDINARY or ((network.id, name) in links and match.rank == SLOT):
                return match
            if best is None or match.rank < best.rank:
                best = match
        return best

    def may_be_public(self, networks: Sequence[str], name: str, links: Links = NO_LINKS) -> bool:
        """Return whether a name of the cluster may exist outside too, as ``shop.example`` may.

        ``NAME.NETWORK`` counts only if the network is named like a domain, and NAME is not that of
        a slot or of tasks.
        """
        name = fold(name)
        if labels := _PORT_LABELS.fullmatch(name):
            name = labels[3]
        if is_label(name) or _TASK_SUFFIX.fullmatch(name.rpartition(".")[2]):
            return False
        for network, label in self._candidates(networks, name):
            if label != name:
                _, dot, top_level = network.domain.rpartition(".")
                return bool(dot) and top_level.isalpha() and not _names_tasks(label)
            if name in network.known or (network.id, name) in links or network.find(name):
                break
        return True

    def is_on(self, networks: Sequence[str], name: str) -> bool:
        """Return whether a name exists on some networks, or has the form ``NAME.NETWORK``."""
        return any(
            label != name or network.find(name)
            for network, label in self._candidates(networks, name)
        )

    def names_a_service(self, networks: Sequence[str], name: str) -> bool:
        """Return whether a name is ``[tasks.]SERVICE[.SLOT].NETWORK`` for an existing service.

        The service does not need to have any tasks.
        """
        name = fold(name)
        return any(
            label != name and network.services_named(label)
            for network, label in self._candidates(networks, name)
        )

    def service_records(
        self, networks: Sequence[str], name: str, service_id: str = ""
    ) -> list[ServiceRecord] | None:
        """Return an SRV record per task of a service, or None for an unknown service or port.

        The name is ``[_PORT._PROTOCOL.][tasks.]SERVICE[.NETWORK]``, where PORT is a number or a
        port's name. Without it, the records have the service's only named port, or else 0. If the
        stack of the service ``service_id`` has the name, no other service counts.
        """
        port_name = ""
        protocol = ""
        rest = fold(name)
        if labels := _PORT_LABELS.fullmatch(rest):
            port_name, protocol, rest = labels.groups()
        stack = self._stack_of(networks, service_id)
        is_own = stack and self._has_service(networks, rest, stack)
        for network, label in self._candidates(networks, rest):
            service = label if label in network.members else label.removeprefix(TASKS_PREFIX)
            targets: dict[tuple[str, int], int] = {}
            for record in network.members.get(service, ()):
                if is_own and self._stack_of(networks, record.service_id) != stack:
                    continue
                port = _port_of(record, port_name, protocol)
                if port is not None:
                    slot = record.slot
                    own = f"{record.service_name}.{slot}" if slot else record.name
                    targets[fold(own), port] = record.weight
            if targets:
                records = []
                for (own, port), weight in sorted(targets.items()):
                    target = f"{own}.{network.domain}" if network.domain else own
                    match = network.find(own)
                    addresses = match.of_version(4) + match.of_version(6) if match else ()
                    records.append(ServiceRecord(target, port, weight, addresses))
                return records
        return None

    def reverse(self, networks: Sequence[str], address: IPAddress) -> str | None:
        """Return ``NAME.NETWORK`` of a container's or service's address."""
        for network in self._visible(networks):
            names = network.containers.get(address) or network.services.get(address)
            if names:
                name = next(iter(names))
                return f"{name}.{network.domain}" if network.domain else name
        return None

    def service_at(self, network_id: str, address: IPAddress) -> str:
        """Return the lower-case name of the service with a virtual address, or an empty string."""
        for network in self._visible([network_id]):
            return next(iter(network.services.get(address, ())), "")
        return ""

    def _visible(self, networks: Sequence[str]) -> Iterator[_Network]:
        for network_id in networks:
            network = self._served.get(network_id)
            if network is not None and not network.ingress:
                yield network

    def _candidates(self, networks: Sequence[str], name: str) -> Iterator[tuple[_Network, str]]:
        for network in self._visible(networks):
            yield network, name
        for network in self._visible(networks):
            if network.domain and name.endswith(f".{network.domain}"):
                yield network, name.removesuffix(f".{network.domain}")


def _follow_links(
    candidates: Iterator[tuple[_Network, str]], links: Links
) -> list[tuple[_Network, str]]:
    """Replace the aliases among the names to try with their targets, and put those first."""
    targets = []
    others = []
    for network, label in candidates:
        if (network.id, label) in links:
            targets.append((network, links[network.id, label]))
        else:
            others.append((network, label))
    return targets + others


def _port_of(record: NameRecord, name: str, protocol: str) -> int | None:
    if not name:
        numbers = {number for _, _, number in record.ports}
        return numbers.pop() if len(numbers) == 1 else 0
    if is_slot(name):
        return int(name) if int(name) <= 0xFFFF else None
    for port_name, port_protocol, number in record.ports:
        if port_name == name and port_protocol == protocol:
            return number
    return None


def _names_tasks(name: str) -> bool:
    """Return whether a name has the form of ``tasks.NAME``, a slot's name or a task's name."""
    return name.startswith(TASKS_PREFIX) or bool(_TASK_SUFFIX.fullmatch(name.rpartition(".")[2]))


def is_label(name: str) -> bool:
    """Return whether a name can only mean a container, a service or a slot.

    No top-level domain is a number.
    """
    first, dot, rest = name.removeprefix(TASKS_PREFIX).partition(".")
    return bool(name) and (not dot or (is_slot(rest) and not first.isdecimal()))


def is_slot(label: str) -> bool:
    """Return whether a DNS label is a positive integer without leading zeros."""
    return label.isascii() and label.isdecimal() and label[0] != "0" and len(label) < 20


def fold(name: str) -> str:
    """Normalise a DNS name to lower case, without the final dot."""
    return name.lower().removesuffix(".")
