"""Compares what two values of ``overswarm.allow`` or ``overswarm.outbound`` permit."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

from swarm.errors import InvalidArgumentError
from swarm.settings import policy
from swarm.settings.policy import ALLOW, ANY_ADDRESS, Client, Ports
from swarm.settings.port_restrictions import covers
from swarm.util.ip import IPNetwork

_Peer: TypeAlias = Client | IPNetwork | str


class _Grant(NamedTuple):
    """A rule, with its clients or destinations divided into prefixes and all others."""

    ports: tuple[Ports, ...]
    prefixes: tuple[IPNetwork, ...]
    others: tuple[Client | str, ...]

    def includes(self, peer: _Peer) -> bool:
        if set(ANY_ADDRESS) <= set(self.prefixes) or peer in self.others:
            return True
        if isinstance(peer, str):
            return any(policy.matches_name(str(pattern), peer) for pattern in self.others)
        return not isinstance(peer, Client) and covers(self.prefixes, peer)


def allows_more(key: str, new: str, old: str) -> bool:
    """Return whether a label's new value may allow a connection that its old one refuses."""
    granted = _grants(key, old)
    for rule in _grants(key, new):
        peers: tuple[_Peer, ...] = (*rule.prefixes, *rule.others)
        for peer in peers:
            ranges = [ports for grant in granted if grant.includes(peer) for ports in grant.ports]
            if not all(_is_within(ports, ranges) for ports in rule.ports):
                return True
    return False


def _is_within(inner: Ports, ranges: Iterable[Ports]) -> bool:
    return any(
        outer.matches(inner.protocol, inner.first) and outer.matches(inner.protocol, inner.last)
        for outer in ranges
    )


def _grants(key: str, text: str) -> list[_Grant]:
    """Parse a label's value. An invalid one allows nothing."""
    try:
        if key != ALLOW:
            return [_Grant(it.ports, it.prefixes, it.names) for it in policy.parse_outbound(text)]
        rules = policy.parse_allow(text)
    except InvalidArgumentError:
        return []
    grants = []
    for rule in rules:
        prefixes = tuple(prefix for client in rule.clients for prefix in client.prefixes)
        others = tuple(client for client in rule.clients if not client.prefixes)
        grants.append(_Grant(rule.ports, prefixes, others))
    return grants
