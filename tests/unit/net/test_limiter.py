"""Tests of places that clients share."""

from __future__ import annotations

from swarm.net.limiter import ConnectionLimiter, ConnectionLimits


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
