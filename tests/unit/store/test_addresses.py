"""Which subnets and addresses are free, and in which order they are allocated."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.store.addresses import (
    REST_NS,
    AddressPool,
    Subnets,
    parse_address,
    parse_subnet,
)
from manager.store.undo import UndoLog
from swarm.errors import InvalidArgumentError
from swarm.model import IPAMConfig


def small() -> AddressPool:
    """A pool whose gateway is .1, and in which .2 to .6 are free."""
    return AddressPool(IPAMConfig(subnet="10.0.0.0/29", gateway="10.0.0.1"))


def allocate_all(pool: AddressPool) -> list[int]:
    """Allocate everything that is free; return the allocate_all octets in order."""
    octets = []
    while (number := pool.next_free(0)) is not None:
        pool.take(number, "task", UndoLog(), in_order=True)
        octets.append(number & 0xFF)
    return octets


def test_addresses_are_allocated_in_order_until_none_is_left() -> None:
    pool = small()
    assert allocate_all(pool) == [2, 3, 4, 5, 6]
    assert pool.next_free(0) is None
    assert pool.used == pool.size == 6


def test_allocation_continues_after_the_last_address() -> None:
    pool = small()
    base = int(pool.subnet.network_address)
    for octet in (2, 3):
        pool.take(base + octet, "task", UndoLog(), in_order=True)
    pool.release(base + 2, 0, UndoLog())
    assert pool.next_free(10 * REST_NS) == base + 4


def test_a_requested_address_does_not_move_the_cursor() -> None:
    pool = small()
    base = int(pool.subnet.network_address)
    pool.take(base + 5, "task", UndoLog(), in_order=False)
    assert pool.next_free(0) == base + 2


def test_freed_addresses_rest() -> None:
    """If all free addresses rest, the one freed first is used."""
    pool = small()
    base = int(pool.subnet.network_address)
    allocate_all(pool)
    pool.release(base + 4, 100, UndoLog())
    pool.release(base + 2, 200, UndoLog())
    assert pool.next_free(300) == base + 4
    pool.release(base + 6, 90 + REST_NS, UndoLog())
    # .4 has rested, .2 and .6 have not: order alone would say .2.
    assert pool.next_free(150 + REST_NS) == base + 4
    assert pool.next_free(250 + REST_NS) == base + 2


def test_the_range_limits_automatic_allocation_only() -> None:
    config = IPAMConfig(subnet="10.0.0.0/24", range="10.0.0.128/30", gateway="10.0.0.1")
    pool = AddressPool(config)
    base = int(pool.subnet.network_address)
    pool.take(base + 7, "task", UndoLog(), in_order=False)
    assert allocate_all(pool) == [128, 129, 130, 131]


def test_reserved_addresses_are_not_allocated() -> None:
    config = IPAMConfig(
        subnet="10.0.0.0/29", gateway="10.0.0.1", reserved={"router": "10.0.0.3", "b": "10.0.0.2"}
    )
    assert allocate_all(AddressPool(config)) == [4, 5, 6]


def test_ipv6_has_no_broadcast_address() -> None:
    pool = AddressPool(IPAMConfig(subnet="fd00::/126", gateway="fd00::1"))
    assert allocate_all(pool) == [2, 3]


def test_rested_addresses_are_forgotten() -> None:
    pool = AddressPool(IPAMConfig(subnet="10.0.0.0/16", gateway="10.0.0.1"))
    for step in range(1000):
        number = pool.next_free(step * REST_NS // 10)
        assert number is not None
        pool.take(number, "task", UndoLog(), in_order=True)
        pool.release(number, step * REST_NS // 10, UndoLog())
    assert len(pool.resting) <= 12


@given(st.lists(st.tuples(st.integers(0, 7), st.booleans(), st.integers(0, 3)), max_size=40))
def test_every_change_can_be_undone(steps: list[tuple[int, bool, int]]) -> None:
    pool, undo, now = small(), UndoLog(), 0
    base = int(pool.subnet.network_address)

    def all_of() -> object:
        return dict(pool.holders), pool.in_use, pool.used, pool.cursor, pool.resting

    marks = [(0, all_of())]
    for octet, in_order, pause in steps:
        now += pause * REST_NS // 2
        number = base + octet
        if pool.holders.get(number) == "task":
            pool.release(number, now, undo)
        elif number not in pool.holders:
            pool.take(number, "task", undo, in_order=in_order)
        marks.append((len(undo), all_of()))
        assert pool.used == len([n for n in pool.holders if pool.low <= n <= pool.high])
    for length, expected in reversed(marks):
        undo.undo(length)
        assert all_of() == expected


@pytest.mark.parametrize(
    "text",
    ["", "10.0.0", "10.0.0.1/33", "10.0.0.1/", "10.0.0.1/x", "fe80::1%eth0", "::1/129", "a/1"],
)
def test_malformed_addresses_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        parse_address(text)


@pytest.mark.parametrize(
    "text", ["", "10.0.0.0", "10.0.0.1/24", "10.0.0.0/33", "x/24", "fd00::/129"]
)
def test_malformed_subnets_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        parse_subnet(text)


POOL = IPv4Network("10.0.0.0/24")
ANY = st.builds(
    lambda length, place: list(POOL.supernet().subnets(new_prefix=length))[
        place % (1 << (length - 23))
    ],
    st.integers(23, 28),
    st.integers(0, 63),
)


@given(st.lists(ANY, max_size=25), st.integers(24, 28))
def test_subnets_are_found_like_by_a_linear_search(steps: list[IPv4Network], length: int) -> None:
    subnets, oracle = Subnets(), set[IPv4Network]()
    for step in steps:
        overlap = [each for each in oracle if each.overlaps(step)]
        found = subnets.overlap(step)
        assert (found is not None) == bool(overlap)
        if found is not None:
            assert found.subnet in overlap
        if step in oracle:
            assert subnets.overlap(step, but=str(step)) is None
            subnets.remove(step)
            oracle.remove(step)
        elif not overlap:
            subnets.add(step, str(step))
            oracle.add(step)
        assert len(subnets) == len(oracle)
        for wanted in (length, 26):
            free = (
                each
                for each in POOL.subnets(new_prefix=wanted)
                if not any(each.overlaps(other) for other in oracle)
            )
            assert subnets.lowest_free(POOL, wanted) == next(free, None)


def test_ipv4_and_ipv6_subnets_are_separate() -> None:
    subnets = Subnets()
    small = IPv6Network("::a00:0/120")
    subnets.add(small, "six")
    assert subnets.overlap(IPv4Network("10.0.0.0/24")) is None
    found = subnets.overlap(IPv6Network("::a00:0/128"))
    assert found is not None
    assert found.subnet == small
    assert subnets.lowest_free(IPv6Network("::a00:0/112"), 120) == IPv6Network("::a00:100/120")
