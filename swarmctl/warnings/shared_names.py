"""Finds the names that services of several stacks have on one network."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import permutations
from typing import NamedTuple

from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.settings.policy import STACK_LABEL


class WrongAnswer(NamedTuple):
    """A lookup of a name in the client's own stack that can lead to a service outside it."""

    client: str
    name: str
    network: str
    meant: str
    other: str


class SharedNames:
    """The DNS names of services on their networks.

    Args:
        specs: the services.
        networks: the networks, by the IDs or names that the services use.

    Attributes:
        stacks: the stack of each service, or an empty string.
        names: each service's names by network, in the order in which DNS searches the networks.
        owners: the services that have a name, by network and name.
    """

    def __init__(self, specs: Iterable[ServiceSpec], networks: Mapping[str, NetworkSpec]) -> None:
        self.stacks: dict[str, str] = {}
        self.names: dict[str, dict[str, set[str]]] = {}
        self.owners: dict[tuple[str, str], list[str]] = {}
        for spec in specs:
            service = spec.annotations.name
            self.stacks[service] = spec.annotations.labels.get(STACK_LABEL, "")
            self.names[service] = _names_by_network(spec, networks)
            for network, names in self.names[service].items():
                for name in names:
                    self.owners.setdefault((network, name), []).append(service)

    def wrong_answers(self) -> Iterator[WrongAnswer]:
        for client, name, meant in self._lookups():
            first = next(key for key in self.names[client] if (key, name) in self.owners)
            for other in self.owners[first, name]:
                if self.stacks[other] != self.stacks[client]:
                    yield WrongAnswer(client, name, first, meant, other)

    def _lookups(self) -> Iterator[tuple[str, str, str]]:
        """Yield each service of a stack, a name that it may look up, and the intended service."""
        members = defaultdict(list)
        for service, stack in self.stacks.items():
            if stack:
                members[stack].append(service)
        for services in members.values():
            for client, server in permutations(services, 2):
                for network in self.names[client]:
                    for name in self.names[server].get(network, ()):
                        yield client, name, server


def _names_by_network(
    spec: ServiceSpec, networks: Mapping[str, NetworkSpec]
) -> dict[str, set[str]]:
    """Return a service's names on each of its networks, in the order in which DNS searches them."""
    entries = []
    for attachment in spec.task.networks or spec.networks:
        network = networks.get(attachment.target)
        if network is not None:
            aliases = {alias.lower() for alias in (spec.annotations.name, *attachment.aliases)}
            entries.append((network.internal, network.annotations.name, aliases))
    return {name: aliases for _, name, aliases in sorted(entries)}
