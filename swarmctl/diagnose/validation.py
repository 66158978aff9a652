"""Validates the addresses in the nodes' answers, which are untrusted. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address, ip_network

from swarm.errors import WireError
from swarm.reports.facts import EndpointFacts, Facts


def validate(facts: Facts) -> Facts:
    """Return an answer whose addresses can be parsed, or raise WireError.

    A malformed result of a search is only left out, because it may be another node's announcement.
    """
    tasks = facts.survey.tasks if facts.survey else ()
    prefixes = (prefix for task in tasks for port in task.ports for prefix in port.prefixes)
    try:
        all(map(ip_address, set(_addresses(facts))))
        all(map(ip_network, prefixes))
    except ValueError as error:
        raise WireError("its answer is malformed") from error
    return replace(facts, endpoints=tuple(filter(_is_usable, facts.endpoints)))


def _addresses(facts: Facts) -> Iterator[str]:
    if facts.node and facts.node.advertise_addr:
        yield facts.node.advertise_addr
    for client in facts.clients:
        if client.endpoint:
            yield from _addresses_of(client.endpoint)
    if facts.survey:
        yield from facts.survey.addresses
        for task in facts.survey.tasks:
            yield from (listener.address for listener in task.listeners)
            yield from filter(None, [task.outside_address])
            for attached in task.endpoints:
                yield from _addresses_of(attached.endpoint)


def _addresses_of(endpoint: EndpointFacts) -> tuple[str, ...]:
    return *endpoint.addresses, *endpoint.virtual_ips, endpoint.vtep


def _is_usable(endpoint: EndpointFacts) -> bool:
    if not endpoint.endpoint_id:  # a container without an overlay network
        return not endpoint.addresses and not endpoint.virtual_ips
    return bool(endpoint.addresses) and all(map(is_address, _addresses_of(endpoint)))


def is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
