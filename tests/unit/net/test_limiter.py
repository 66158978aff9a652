"""Tests of places that clients share."""

from __future__ import annotations

import pytest

from swarm.net.limiter import (
    ConnectionLimiter,
    ConnectionLimits,
    FairLimiter,
    PatientLimiter,
    ipv6_groups,
)


def places(total: int = 4, address: int = 9, subnet: int = 9) -> ConnectionLimiter[str]:
    return ConnectionLimiter(ConnectionLimits(total=total, address=address, subnet=subnet))


def test_an_address_with_too_many_clients_loses_its_own() -> None:
    shared = places(address=2)
    assert shared.enter("a", "192.0.2.1") is None
    assert shared.enter("b", "192.0.2.2") is None
    assert shared.enter("c", "192.0.2.2") is None
    assert shared.enter("d", "192.0.2.2") == "b"
    assert shared.enter("e", "::ffff") is None


def test_a_subnet_with_too_many_clients_loses_its_own() -> None:
    shared = places(subnet=2)
    assert shared.enter("a", "2001:db8:1::1") is None
    assert shared.enter("b", "2001:db8:2::1") is None
    assert shared.enter("c", "2001:db8:2:1::1") is None
    assert shared.enter("d", "2001:db8:2:2::1") == "b"


def test_when_all_places_are_taken_the_largest_subnet_loses_one() -> None:
    shared = places()
    for client, host in (("a", "192.0.2.1"), ("b", "198.51.100.1"), ("c", "198.51.100.2")):
        assert shared.enter(client, host) is None
    assert shared.enter("d", "203.0.113.1") is None
    assert shared.full
    assert shared.enter("e", "203.0.113.2") == "b"


def test_active_clients_stay() -> None:
    shared = places(total=3)
    for client in "abc":
        shared.enter(client, "192.0.2.1")
    shared.touch("a")
    assert shared.enter("d", "192.0.2.1") == "b"
    shared.touch("b")
    assert len(shared) == 3


def test_places_are_free_again_after_a_client_has_left() -> None:
    shared = places(total=1, address=1, subnet=1)
    for _ in range(3):
        assert shared.enter("a", "192.0.2.1") is None
        shared.leave("a")
        shared.leave("a")
    assert len(shared) == 0


def test_this_host_is_limited_only_in_total() -> None:
    shared = places(total=3, address=1, subnet=1)
    assert [shared.enter(each, "127.0.0.1") for each in "abc"] == [None] * 3
    assert shared.enter("d", "::1") == "a"


def offer(limiter, name, host):
    """Return whether a new connection is admitted, and the connection that it displaces."""
    displaced = None
    if limiter.full:
        displaced = limiter.displaced_by(ipv6_groups(host))
        if displaced is None:
            return False, None
        limiter.leave(displaced)
    limiter.enter(name, ipv6_groups(host))
    return True, displaced


@pytest.mark.parametrize(
    "greedy", ["::1", "2001:db8::2", "2001:db8:0:1::{}", "2001:db8:1:{}::1", "fe80::2%eth0"]
)
def test_a_greedy_client_leaves_room_for_others_and_spares_their_idle_connections(greedy):
    limiter = FairLimiter(8)
    offer(limiter, "idle", "2001:db8::1")
    results = [offer(limiter, number, greedy.format(number)) for number in range(20)]
    assert results == [(True, None)] * 7 + [(False, None)] * 13
    results = [offer(limiter, name, "2001:db8::1") for name in "abcd"]
    assert results == [(True, 0), (True, 1), (True, 2), (False, None)]
    assert offer(limiter, 20, greedy.format(20)) == (False, None)


def test_a_fair_limiter_displaces_the_longest_idle_connection_and_forgets_ended_ones():
    limiter = FairLimiter(3)
    for name in "abc":
        offer(limiter, name, "::1")
    limiter.touch("a")
    assert offer(limiter, "d", "2001:db8::1") == (True, "b")
    for name in "abcd":
        limiter.leave(name)
        limiter.touch(name)
    assert vars(limiter) == vars(FairLimiter(3))


def test_a_patient_limiter_never_evicts_a_young_client_and_stays_bounded():
    limiter = PatientLimiter(total=4, patience=3)
    limiter.enter("stalled", "198.51.100.1", 0)
    assert [limiter.enter(n, "192.0.2.1", 10 + n / 10) for n in range(5)] == [
        None,
        None,
        None,
        "stalled",
        None,
    ]
    assert not limiter.is_free(13.05, 3)
    assert limiter.is_free(13.15, 3)
