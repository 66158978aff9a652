"""Computes a router's policy table from its network's policy and members. Does no I/O."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from agent.endpoints import NetworkMember
from agent.gossip.records import Owner
from agent.nft import Elements, Table
from agent.policy import rules
from agent.policy.directory import Description, lenient
from agent.policy.matches import Element, by_set
from agent.policy.rules import GENERATIONS, Profile
from swarm.settings.policy import Identity, Mode, Rule, parse_allow
from swarm.util.ip import IPAddress


class Resolved(NamedTuple):
    """The identity of a service or container, and the rules for connections to it."""

    identity: Identity
    profile: Profile


class Change(NamedTuple):
    """The set elements that an update removes (``before``) and adds (``after``)."""

    before: list[Element]
    after: list[Element]


class NetworkTable:
    """The wanted contents of a router's nftables policy table.

    Args:
        generation: the initial generation number. Choose it at random, because connections may
            still carry the marks of a previous agent.

    Attributes:
        layout: the chains and sets, or None until the first update.
        members: the network's containers, by address.
    """

    def __init__(self, generation: int) -> None:
        self.layout: Table | None = None
        self.members: dict[IPAddress, NetworkMember] = {}
        self._generation = generation
        self._description = Description(mode=Mode.OPEN)
        self._elements: dict[IPAddress, frozenset[Element]] = {}
        self._resolved: dict[Owner | None, Resolved | None] = {}
        self._classes: dict[Profile, str] = {}
        self._sets: dict[str, set[str]] = {}  # names of the client sets, by tag

    @property
    def mode(self) -> Mode:
        return self._description.mode

    def elements(self) -> Elements:
        return by_set(element for elements in self._elements.values() for element in elements)

    def identity(self, address: IPAddress) -> Identity | None:
        """Return the identity of an address's owner, or None if it is unknown."""
        member = self.members.get(address)
        resolved = None if member is None else self._resolve(member.owner)
        return None if resolved is None else resolved.identity

    def server(self, address: IPAddress) -> tuple[str, tuple[Rule, ...], str]:
        """Return the name, rules and stack of the server at ``address``."""
        member = self.members.get(address)
        resolved = None if member is None else self._resolve(member.owner)
        if resolved is not None:
            identity, profile = resolved
            name = identity.service or identity.container or str(address)
            return name, profile.rules, profile.stack
        targets = self._description.targets
        prefixes = [
            target for target in targets if not isinstance(target, str) and address in target
        ]
        allowed = tuple(rule for prefix in prefixes for rule in targets[prefix])
        return str(next(iter(prefixes), address)), allowed, ""

    def update(
        self, description: Description, changes: Mapping[IPAddress, NetworkMember | None]
    ) -> Change:
        """Apply a policy and member changes, and return the resulting element changes."""
        for address, member in changes.items():
            if member is None:
                self.members.pop(address, None)
            else:
                self.members[address] = member
        is_new = description is not self._description
        if is_new or len(self._resolved) > 2 * len(self.members):
            self._description = description
            self._resolved = {}
        arrived = (member.owner for member in changes.values() if member is not None)
        restructured = is_new or not self._classes.keys() >= set(self._profiles_of(arrived))
        if restructured:
            self._index()
        change = Change([], [])
        affected = {*changes, *self.members} if restructured else changes
        for address in affected:
            old = self._elements.pop(address, frozenset())
            new = frozenset(self._elements_of(address))
            if new:
                self._elements[address] = new
            change.before.extend(old - new)
            change.after.extend(new - old)
        if change.before or (restructured and self._layout() != self.layout):
            self._generation = (self._generation + 1) % GENERATIONS
            self.layout = self._layout()
        return change

    def _layout(self) -> Table:
        description = self._description
        prefixes = {
            target: Profile(allowed)
            for target, allowed in description.targets.items()
            if not isinstance(target, str)
        }
        return rules.layout(description.mode, self._generation, self._classes, prefixes)

    def _index(self) -> None:
        """Assign a class ID to each distinct set of server rules, and index client sets by tag.

        Services without tasks are included, so that starting a task only adds elements.
        """
        description = self._description
        owners = {member.owner for member in self.members.values()}
        owners.update(Owner(service_id=service_id) for service_id in description.services)
        profiles = set(self._profiles_of(owners))
        taken = set(self._classes.values())
        self._classes = {
            key: class_id for key, class_id in self._classes.items() if key in profiles
        }
        for profile in profiles - self._classes.keys():
            # The choice must be deterministic, because the previous agent's rules briefly apply to
            # the new elements after a restart.
            ids = map(rules.class_id, itertools.count(int(profile.name, 16)))
            self._classes[profile] = next(class_id for class_id in ids if class_id not in taken)
            taken.add(self._classes[profile])
        self._sets = {}
        all_profiles = list(self._classes)
        for target, allowed in description.targets.items():
            if not isinstance(target, str):
                all_profiles.append(Profile(allowed))
        for profile in all_profiles:
            for name, tags in profile.selectors.items():
                for tag in tags:
                    self._sets.setdefault(tag, set()).add(name)

    def _profiles_of(self, owners: Iterable[Owner | None]) -> Iterator[Profile]:
        for owner in owners:
            resolved = self._resolve(owner)
            if resolved is not None and resolved.profile.rules:
                yield resolved.profile

    def _resolve(self, owner: Owner | None) -> Resolved | None:
        if owner not in self._resolved:
            self._resolved[owner] = resolve(self._description, owner)
        return self._resolved[owner]

    def _elements_of(self, address: IPAddress) -> Iterator[Element]:
        member = self.members.get(address)
        if member is None:
            return
        version = address.version
        key = str(address)
        resolved = self._resolve(member.owner)
        if member.local:
            yield f"self{version}", f"{key} . {key}", ""
        if member.owner is None:
            yield f"anonymous{version}", key, ""
        if member.pending or resolved is None:
            yield f"pending{version}", key, ""
        if resolved is None:
            return
        yield f"known{version}", key, ""
        for tag in resolved.identity.tags:
            for name in self._sets.get(tag, ()):
                yield f"{name}-{version}", key, ""
        if resolved.profile.rules:
            yield f"servers{version}", key, self._classes[resolved.profile]


def resolve(description: Description, owner: Owner | None) -> Resolved | None:
    """Return an owner's identity and rules, or None if its service's policy has not arrived."""
    if owner is None:
        return Resolved(Identity(), Profile(()))
    if owner.service_id:
        service = description.services.get(owner.service_id)
        if service is None:
            return None
        return Resolved(service.identity, Profile(service.allow, service.identity.stack))
    allowed = (*lenient(parse_allow, owner.allow), *description.targets.get(owner.container, ()))
    identity = Identity(container=owner.container, labels=frozenset(owner.labels))
    return Resolved(identity, Profile(allowed))
