"""Explains why a client selector in a policy rule matches nothing."""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from swarm.settings.policy import Client, Identity, Kind


class AttachedService(NamedTuple):
    """A service, and the names of its overlay networks."""

    identity: Identity
    networks: frozenset[str]


class Unmatched(NamedTuple):
    """The diagnosis of a selector that matches no reachable service, with a suggested fix.

    ``certain`` is false if a standalone container might still match.
    """

    matches: str
    fix: str
    certain: bool = True


class Clients:
    """An index of the services that policy rules can select as clients."""

    def __init__(self, members: Mapping[str, AttachedService]) -> None:
        self._members = members
        self._tagged: dict[str, list[AttachedService]] = defaultdict(list)
        for member in members.values():
            for tag in member.identity.tags:
                self._tagged[tag].append(member)

    def unmatched(
        self, client: Client, stack: str, networks: Collection[str], *, attachable: bool
    ) -> Unmatched | None:
        """Explain why a selector matches no client on ``networks``, or return None if it may.

        ``stack`` is the stack of the service that has the rule.
        """
        if client.prefixes:
            return None
        selected: list[AttachedService] = []
        for tag in client.tags(stack):
            selected += self._tagged.get(tag, ())
        if any(not service.networks.isdisjoint(networks) for service in selected):
            return None
        if client.kind is Kind.CONTAINER:
            return self._container(client.value, stack, attachable=attachable)
        if client.kind is Kind.LABEL and attachable:
            fix = "check its spelling, unless it is meant for standalone containers"
            return Unmatched("no service", fix, certain=False)
        if selected:
            name = min(service.identity.service for service in selected)
            fix = f"attach {name} to {min(networks)}, or remove the selector"
            return Unmatched("no service on the same network", fix)
        if client.kind in {Kind.NAME, Kind.SERVICE}:
            return Unmatched("no service", self._suggest_fix(client.value, stack, networks))
        return Unmatched("no service", "check its spelling, or remove it")

    def _container(self, name: str, stack: str, *, attachable: bool) -> Unmatched | None:
        """Diagnose a ``container:`` selector. The container itself need not exist yet."""
        if not Client(Kind.NAME, name).tags(stack).isdisjoint(self._tagged):
            fix = f"write {name!r} to select the service"
            return Unmatched("only a standalone container", fix, certain=not attachable)
        if attachable:
            return None
        return Unmatched("nobody", "standalone containers need an attachable network")

    def _suggest_fix(self, name: str, stack: str, networks: Collection[str]) -> str:
        if name.lower() in {"any", "all", "everyone"}:
            return "write 'any' for every client"
        if name.isdecimal() or name == "icmp":
            return "ports come before 'from', and a semicolon separates two rules"
        spellings = {}
        for full_name, member in sorted(self._members.items()):
            if member.networks.isdisjoint(networks):
                continue
            suggestion = full_name.removeprefix(f"{stack}_") if stack else full_name
            short_name = full_name.removeprefix(f"{member.identity.stack}_")
            spellings[full_name.lower()] = suggestion
            spellings[short_name.lower()] = suggestion
        if close := difflib.get_close_matches(name.lower(), spellings, n=1):
            return f"did you mean {spellings[close[0]]!r}?"
        return f"create the service, or write 'container:{name}' for a standalone container"
