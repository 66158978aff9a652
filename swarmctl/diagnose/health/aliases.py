"""Reports names that unrelated services share on one network. This module does no I/O."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from swarm.contract import STACK_LABEL
from swarm.model import Service
from swarm.specs import settings_of
from swarmctl.diagnose.check import Check, note, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.text import listed

FAULT: Final = "shared-alias"


class _SharedNames:
    """The DNS names of services on their networks.

    Attributes:
        stacks: the stack of each service, or an empty string.
        networks: the names of each service's networks.
        owners: the services that have a name, by network and name.
    """

    def __init__(self, facts: ClusterFacts) -> None:
        self.stacks: dict[str, str] = {}
        self.networks: dict[str, set[str]] = defaultdict(set)
        self.owners: dict[tuple[str, str], list[str]] = defaultdict(list)
        network_names = {network.id: network.spec.annotations.name for network in facts.networks}
        for service in facts.services.values():
            spec = service.spec
            owner = spec.annotations.name
            self.stacks[owner] = spec.annotations.labels.get(STACK_LABEL, "")
            for attachment in spec.task.networks or spec.networks:
                if network := network_names.get(attachment.target):
                    self.networks[owner].add(network)
                    for name in {alias.lower() for alias in (owner, *attachment.aliases)}:
                        self.owners[network, name].append(owner)


def judge_aliases(facts: ClusterFacts, service: str = "") -> Iterator[Check]:
    """Yield at most two checks for each network, about all services or the one with this name.

    It is a warning if an alias is the full name of an unrelated service. Other names that stacks
    share get advice, because only clients outside those stacks can be misled.
    """
    shared = _SharedNames(facts)
    serving = {name for name, it in facts.services_by_name.items() if _holds_names(it)}
    ambiguous: dict[str, dict[str, list[str]]] = defaultdict(dict)
    taken: dict[str, dict[str, list[str]]] = defaultdict(dict)
    subject = facts.services_by_name.get(service)
    words = _words_of(subject) if subject else set()
    for (network, name), owners in sorted(shared.owners.items()):
        active = [owner for owner in owners if owner in serving]
        is_client = name in words and network in shared.networks[service]
        if service and service not in owners and not is_client:
            continue
        holder = next((owner for owner in active if owner.lower() == name), "")
        if holder and (rivals := [it for it in active if not _are_related(shared, holder, it)]):
            taken[network][holder] = rivals
        elif len({shared.stacks[owner] for owner in active}) > 1:
            ambiguous[network][name] = active
    yield from (_judge_taken(network, rivals) for network, rivals in taken.items())
    for network, names in ambiguous.items():
        yield _judge_ambiguous(network, names, service)


def _holds_names(service: Service) -> bool:
    """Return whether a service is meant to run. Otherwise, its names yield to all others."""
    replicated = service.spec.replicated
    is_idle = replicated is not None and not replicated.replicas
    return not (service.stopped or is_idle or service.job_status)


def _words_of(service: Service) -> set[str]:
    """Return the words in a service's settings, which include the names that it is told to use."""
    return set(re.findall(r"[\w-]+", settings_of(service.spec.task).lower()))


def _are_related(shared: _SharedNames, service: str, other: str) -> bool:
    """Return whether another service is in a service's stack, or a variant such as web-canary."""
    stack = shared.stacks[service]
    is_variant = other == service or other.startswith(f"{service}-")
    return shared.stacks[other] == stack and (bool(stack) or is_variant)


def _judge_taken(network: str, rivals: dict[str, list[str]]) -> Check:
    name, *others = rivals
    text = (
        f"on network {network}, the name of service {name} is also an alias of"
        f" {listed(rivals[name])}, so its clients can reach the wrong service"
    )
    if others:
        text += f"; likewise {listed(others)}"
    fix = (
        f"remove that alias, or rename {name}. If they are meant to share their clients, give them"
        " a common alias that is no service's name"
    )
    return warning("aliases", text, fix, FAULT)


def _judge_ambiguous(network: str, names: dict[str, list[str]], service: str) -> Check:
    name = max(names, key=lambda name: service in names[name])
    text = f"on network {network}, the name {name} leads to any of {listed(names[name])}"
    if others := names.keys() - {name}:
        text += f"; several stacks also use {listed(others)}"
    fix = (
        f"let clients on {network} use full names, such as {min(names[name])}. A proxy that finds"
        " services by their labels, as Traefik does, is not affected"
    )
    return note("aliases", text, fix, FAULT)
