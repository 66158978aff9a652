"""Parsing entries of the kernel's connection tracking."""

from __future__ import annotations

import contextlib
import ipaddress
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.linux.conntrack import parse
from swarm.errors import WireError


def attribute(kind: int, value: bytes) -> bytes:
    size = 4 + len(value)
    return struct.pack("=HH", size, kind) + value + bytes(-size % 4)


ORIGINAL = attribute(
    0x8001,
    attribute(0x8001, attribute(1, bytes([10, 0, 1, 2])) + attribute(2, bytes([10, 0, 1, 200])))
    + attribute(0x8002, attribute(3, b"\0\x50")),
)


def entry(
    source: str, *, protocol: int = 6, state: int = 3, zone: int | None = None, mark: int = 0
) -> bytes:
    """One TCP connection from 10.0.1.2 to a virtual address, answered by ``source``."""
    packed = ipaddress.ip_address(source).packed
    first = 1 if len(packed) == 4 else 3
    addresses = attribute(
        0x8001, attribute(first, packed) + attribute(first + 1, bytes(len(packed)))
    )
    ports = attribute(0x8002, attribute(1, bytes([protocol])) + attribute(2, b"\x1f\x90"))
    body = ORIGINAL
    body += attribute(0x8002, addresses + ports)
    body += attribute(0x8004, attribute(0x8001, attribute(1, bytes([state]))))
    body += attribute(12, b"\x01\x02\x03\x04")
    if mark:
        body += attribute(8, struct.pack("!I", mark))
    if zone is not None:
        body += attribute(18, struct.pack("!H", zone))
    return bytes(4) + body  # behind struct nfgenmsg


@pytest.mark.parametrize("source", ["10.0.1.11", "fd00:1::11"])
def test_an_entry_names_its_backend(source: str) -> None:
    flow = parse(entry(source))
    assert flow is not None
    assert (str(flow.backend), flow.protocol, flow.open) == (source, 6, True)
    assert (flow.source[3], flow.destination[3], flow.port, flow.backend_port) == (2, 200, 80, 8080)
    assert flow.identity == ORIGINAL + attribute(12, b"\x01\x02\x03\x04")


@pytest.mark.parametrize(
    ("protocol", "state", "live"), [(6, 1, True), (6, 7, False), (6, 8, False), (17, 0, False)]
)
def test_only_open_tcp_connections_are_live(protocol: int, state: int, live: bool) -> None:
    flow = parse(entry("10.0.1.11", protocol=protocol, state=state))
    assert flow is not None
    assert flow.open is live


def test_the_zone_is_part_of_the_identity() -> None:
    flow = parse(entry("10.0.1.11", zone=7))
    assert flow is not None
    assert flow.identity.endswith(attribute(18, b"\0\7"))


def test_the_mark_is_parsed() -> None:
    for mark in (0, 0x10103):
        flow = parse(entry("10.0.1.11", mark=mark))
        assert flow is not None
        assert flow.mark == mark


def test_malformed_entries_raise_a_wire_error() -> None:
    whole = entry("10.0.1.11")
    with pytest.raises(WireError, match="longer than its message"):
        parse(whole[:-1])
    odd_address = attribute(0x8002, attribute(0x8001, attribute(1, b"12345")))
    with pytest.raises(WireError, match="malformed address"):
        parse(bytes(4) + odd_address)


@given(st.integers(0, len(entry("10.0.1.11")) - 1), st.integers(0, 255))
def test_a_damaged_entry_raises_nothing_but_a_wire_error(position: int, value: int) -> None:
    """Random bytes would rarely get past the first attribute."""
    damaged = bytearray(entry("10.0.1.11"))
    damaged[position] = value
    with contextlib.suppress(WireError):
        parse(bytes(damaged))
