"""Answers a query from the name table, and decides whose answer takes precedence.

Docker answers A, AAAA, MX and PTR queries for whatever runs, and forwards all others. Our
additional answers must not hide what those queries would find.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from ipaddress import ip_address
from random import Random
from typing import Final, NamedTuple

import dns.exception
import dns.flags
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.reversename

from agent.dns import messages
from agent.dns.messages import Query
from agent.dns.names import ENGINE_NETWORKS, IDLE, NO_LINKS, Links, NameTable, fold, is_label
from swarm.util.ip import IPAddress

_VERSIONS: Final[dict[int, int]] = {dns.rdatatype.A: 4, dns.rdatatype.AAAA: 6, dns.rdatatype.MX: 0}
"""The IP version of each record type that Docker answers for a name. An MX answer is empty."""


class Precedence(Enum):
    """How a local reply relates to that of the container's other name servers."""

    AFTER_ENGINE = auto()
    """It is used unless a container on one of the engine's own networks has the name."""
    AFTER_UPSTREAM = auto()
    """It is used unless the other servers have such records."""
    WITHOUT_UPSTREAM = auto()
    """It is used only if the container has no other server."""


class LocalAnswer(NamedTuple):
    """A reply from the name table.

    Attributes:
        records: all of the name's address records, for the cache. None if the reply must not be
            cached, as with SRV records, whose order affects the rest.
        precedence: None if the reply is final, so that no other server is asked.
    """

    reply: bytes
    records: Sequence[bytes] | None = ()
    precedence: Precedence | None = None


def answer(
    query: Query,
    names: NameTable,
    networks: Sequence[str],
    rng: Random,
    limit: int,
    *,
    links: Links = NO_LINKS,
    service_id: str = "",
    forward_labels: bool = False,
) -> LocalAnswer | None:
    """Answer a query with at most ``limit`` bytes, or return None if its name is unknown.

    An unknown single-label name can only refer to a container, so it gets NXDOMAIN, unless
    ``forward_labels`` says that an engine has additional containers. ``service_id`` is set if a
    task asks.
    """
    kind, rdclass = query.type_and_class
    if rdclass != dns.rdataclass.IN:
        return LocalAnswer(messages.reply_code(query, dns.rcode.REFUSED, limit))
    if kind == dns.rdatatype.SRV and (
        services := names.service_records(networks, query.name, service_id)
    ):
        rng.shuffle(services)
        reply = messages.reply_services(query, services, names.ttl, limit)
        is_public = names.may_be_public(networks, query.name, links)
        return LocalAnswer(reply, None, Precedence.AFTER_UPSTREAM if is_public else None)
    match = names.find(networks, query.name, links, service_id)
    if match and kind in _VERSIONS:
        local = _with_addresses(query, match.of_version(_VERSIONS[kind]), names.ttl, rng, limit)
        if links and (ENGINE_NETWORKS, fold(query.name)) in links:
            return local._replace(precedence=Precedence.AFTER_ENGINE)
        if match.rank != IDLE:
            return local
        is_public = names.may_be_public(networks, query.name, links)
        precedence = Precedence.AFTER_UPSTREAM if is_public else Precedence.AFTER_ENGINE
        return local._replace(precedence=precedence)
    if kind == dns.rdatatype.PTR and (target := _reverse(query, names, networks)):
        return LocalAnswer(messages.reply_pointer(query, target, names.ttl, limit))
    if match or (query.name[:1] == "_" and names.service_records(networks, query.name, service_id)):
        reply = messages.reply_code(query, dns.rcode.NOERROR, limit)
    elif (
        (not forward_labels and is_label(query.name))
        or names.names_a_service(networks, query.name)
        or names.is_reserved(networks, query.name, service_id)
    ):
        reply = messages.reply_code(query, dns.rcode.NXDOMAIN, limit)
    else:
        return None
    is_public = names.may_be_public(networks, query.name, links)
    return LocalAnswer(reply, precedence=Precedence.WITHOUT_UPSTREAM if is_public else None)


def _with_addresses(
    query: Query, addresses: Sequence[IPAddress], ttl: int, rng: Random, limit: int
) -> LocalAnswer:
    if not addresses:
        return LocalAnswer(messages.reply_code(query, dns.rcode.NOERROR, limit))
    records = messages.address_records(query, addresses, ttl)
    shuffled = records.copy()
    if len(records) > 1:
        rng.shuffle(shuffled)
    return LocalAnswer(messages.reply_addresses(query, shuffled, limit), records)


def _reverse(query: Query, names: NameTable, networks: Sequence[str]) -> str | None:
    try:
        address = ip_address(dns.reversename.to_address(query.question.name))
    except (dns.exception.DNSException, ValueError):
        return None
    return names.reverse(networks, address)


def overrides(query: Query, reply: bytes) -> bool:
    """Return whether another server's reply takes the place of a local one that is not final.

    An empty AAAA reply does, or clients would mix that server's IPv4 address with our IPv6 one.
    """
    flags = int.from_bytes(reply[2:4], "big")
    if dns.rcode.from_flags(flags, 0) != dns.rcode.NOERROR:
        return False
    kind, _ = query.type_and_class
    # A negative answer may have records too, such as the CNAME of a wildcard (RFC 2308, 2.2).
    answers = messages.record_spans_untrusted(reply)[: int.from_bytes(reply[6:8], "big")]
    has_records = any(record.kind == kind for record in answers) or bool(flags & dns.flags.TC)
    return has_records or kind == dns.rdatatype.AAAA


def has_overlay_address(reply: bytes, names: NameTable, networks: Sequence[str]) -> bool:
    """Return whether a reply leads to a container or service on one of the overlay networks.

    The engine gives such a reply if a link's target is down, but knows only its own containers.
    """
    for record in messages.record_spans_untrusted(reply):
        data = reply[record.ttl_offset + 6 : record.end]  # after the TTL and the length
        is_address = record.kind in _VERSIONS and len(data) in {4, 16}
        if is_address and names.reverse(networks, ip_address(data)):
            return True
    return False
