"""The slots of services, compared with a simple model."""

from __future__ import annotations

import ipaddress
import math
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.balancer.backends import (
    BUCKETS,
    LINGER,
    MAX_SLOTS,
    MAX_WEIGHT,
    OTHERS,
    PREFERRED,
    SILENT,
    UNREACHABLE,
    Backend,
    BackendTable,
    Slots,
    Target,
    backend_of_record,
    sticky_slots,
)
from agent.dataplane import PathState
from agent.gossip.records import EndpointRecord
from swarm.util.ip import IPAddress

VIPS = [ipaddress.ip_address(f"10.0.1.{200 + i}") for i in range(3)]
IPS = [ipaddress.ip_address(f"10.0.1.{10 + i}") for i in range(5)]


def backend(vip: int = 0, ip: int = 0, *, serving: bool = True, tier: int = PREFERRED) -> Backend:
    return Backend(frontend=VIPS[vip], target=IPS[ip], serving=serving, tier=tier)


def picks(table: BackendTable, vip: IPAddress = VIPS[0]) -> tuple[Target, ...] | None:
    """The targets of new connections; None if the service does not exist."""
    slots = table.slots(vip)
    return None if slots is None else slots.targets


steps = st.lists(
    st.tuples(
        st.sampled_from("abcdef"),
        st.one_of(
            st.none(),
            st.builds(backend, st.integers(0, 2), st.integers(0, 4), serving=st.booleans()),
        ),
    ),
    max_size=40,
)


@given(steps)
def test_slots_contain_exactly_the_serving_backends(
    history: list[tuple[str, Backend | None]],
) -> None:
    """A change moves at most one other backend to another slot."""
    table, model = BackendTable(), dict[str, Backend]()
    for key, wanted in history:
        before = {vip: picks(table, vip) or () for vip in VIPS}
        if wanted is None:
            table.remove(key, 0.0)
            model.pop(key, None)
        else:
            table.put(key, wanted, 0.0)
            model[key] = wanted
        for vip in VIPS:
            expected = {
                each.target for each in model.values() if each.frontend == vip and each.serving
            }
            slots = picks(table, vip)
            assert set(slots or ()) == expected
            assert len(slots or ()) == len(expected)
            if slots is None:
                assert vip not in {each.frontend for each in model.values()}
            moved = [
                ip
                for number, ip in enumerate(before[vip])
                if ip in expected and (slots or ())[number : number + 1] != (ip,)
            ]
            assert len(moved) <= 1
            if moved or set(before[vip]) != expected:
                assert vip in table.changed
        assert not table.removed & {each.target for each in model.values()}


def test_two_records_with_one_address_are_one_backend() -> None:
    """It is removed with the last of them."""
    table = BackendTable()
    table.put("a", backend(), 0.0)
    table.put("b", backend(), 0.0)
    assert picks(table) == (IPS[0],)
    table.remove("a", 0.0)
    assert picks(table) == (IPS[0],)
    assert table.removed == set()
    table.remove("b", 0.0)
    assert picks(table) == ()
    assert table.removed == {IPS[0]}


def test_a_service_without_backends_expires() -> None:
    table = BackendTable()
    table.put("a", backend(), 0.0)
    table.remove("a", 5.0)
    assert table.next_expiry() == 5.0 + LINGER
    table.expire(4.9 + LINGER)
    assert picks(table) == ()
    table.changed.clear()
    table.expire(5.0 + LINGER)
    assert picks(table) is None
    assert table.changed == {VIPS[0]}
    assert table.next_expiry() is None


def test_a_service_that_gets_a_backend_in_time_does_not_expire() -> None:
    table = BackendTable()
    table.put("a", backend(), 0.0)
    table.remove("a", 0.0)
    table.put("b", backend(ip=1), 1.0)
    table.expire(1.0 + 2 * LINGER)
    assert picks(table) == (IPS[1],)


def test_a_service_without_backends_ends_when_a_task_gets_its_address() -> None:
    table = BackendTable()
    table.put("a", backend(), 0.0)
    table.put("b", Backend(frontend=VIPS[1], target=VIPS[0]), 0.0)
    assert picks(table) == (IPS[0],), "it still has a backend"
    table.remove("b", 0.0)
    table.remove("a", 0.0)
    table.put("b", Backend(frontend=VIPS[1], target=VIPS[0]), 0.0)
    assert picks(table) is None


def test_gateways_of_local_backends_are_kept_while_they_have_a_service() -> None:
    table = BackendTable()
    local = Backend(frontend=VIPS[0], target=IPS[0], gateway=IPS[1])
    table.put("a", local, 0.0)
    table.put("b", replace(local, frontend=VIPS[1]), 0.0)
    table.remove("a", 0.0)
    assert table.gateways == {IPS[0]: IPS[1]}
    table.remove("b", 0.0)
    assert table.gateways == {}


def test_a_draining_backend_is_not_removed() -> None:
    table = BackendTable()
    table.put("a", backend(), 0.0)
    table.put("a", backend(serving=False), 0.0)
    assert picks(table) == ()
    assert table.next_expiry() is None
    assert table.removed == set()


@pytest.mark.parametrize("extra", [0, 1, 10])
def test_the_number_of_slots_is_limited(extra: int) -> None:
    table = BackendTable()
    base = int(ipaddress.ip_address("10.1.0.0"))
    for number in range(MAX_SLOTS + extra):
        ip: IPAddress = ipaddress.ip_address(base + number)
        table.put(str(number), Backend(frontend=VIPS[0], target=ip), 0.0)
    assert len(picks(table) or ()) == MAX_SLOTS


tiered = st.lists(
    st.tuples(
        st.sampled_from("abcdef"),
        st.one_of(
            st.none(),
            st.builds(
                Backend,
                frontend=st.just(VIPS[0]),
                target=st.sampled_from(IPS),
                serving=st.booleans(),
                tier=st.sampled_from((PREFERRED, OTHERS, SILENT)),
                weight=st.integers(1, MAX_WEIGHT),
            ),
        ),
    ),
    max_size=40,
)


@given(tiered)
def test_only_the_lowest_tier_receives_connections_by_weight(
    history: list[tuple[str, Backend | None]],
) -> None:
    """Of several records with one address, the lowest tier and the highest weight count."""
    table, model = BackendTable(), dict[str, Backend]()
    for key, wanted in history:
        if wanted is None:
            table.remove(key, 0.0)
            model.pop(key, None)
        else:
            table.put(key, wanted, 0.0)
            model[key] = wanted
        serving = [each for each in model.values() if each.serving]
        home = {
            ip: min(each.tier for each in serving if each.target == ip)
            for ip in {each.target for each in serving}
        }
        best = min(home.values(), default=None)
        expected = {
            ip: max(each.weight for each in serving if each.target == ip)
            for ip, tier in home.items()
            if tier == best
        }
        slots = picks(table) or ()
        divisor = math.gcd(*expected.values())
        assert {ip: slots.count(ip) * divisor for ip in set(slots)} == expected


def test_weights_are_limited() -> None:
    table = BackendTable()
    table.put("a", Backend(frontend=VIPS[0], target=IPS[0], weight=10**6), 0.0)
    table.put("b", backend(ip=1), 0.0)
    assert Counter(picks(table)) == {IPS[0]: MAX_WEIGHT, IPS[1]: 1}


@pytest.mark.parametrize(
    ("weights", "order"), [((5, 5, 5), "abc"), ((4, 3), "abaabab"), ((8, 4, 4), "abac")]
)
def test_weighted_backends_alternate(weights, order):
    table = BackendTable()
    for number, weight in enumerate(weights):
        table.put(str(number), replace(backend(ip=number), weight=weight), 0.0)
    assert "".join("abc"[IPS.index(ip)] for ip in picks(table)) == order


def test_every_backend_keeps_a_slot_if_the_weights_need_too_many():
    table = BackendTable()
    for number in range(1000):
        weight = MAX_WEIGHT if number % 2 else 1
        table.put(
            str(number), Backend(frontend=VIPS[0], target=IPS[0] + 256 + number, weight=weight), 0.0
        )
    assert len(picks(table)) <= MAX_SLOTS
    assert len(set(picks(table))) == 1000


def test_a_sticky_service_has_the_same_slots_on_every_node() -> None:
    """The order in which a node learns of the backends does not matter."""
    tables = []
    for order in ((0, 1, 2), (2, 0, 1)):
        table = BackendTable()
        for number in order:
            sticky = Backend(frontend=VIPS[0], target=IPS[number], sticky=True)
            table.put(str(number), sticky, 0.0)
        tables.append(table.slots(VIPS[0]))
    assert tables[0] == tables[1]
    assert tables[0] is not None
    assert tables[0].sticky
    assert len(tables[0].targets) == BUCKETS


@given(st.sets(st.integers(1, 200), min_size=2, max_size=40), st.data())
def test_few_clients_of_others_move_when_a_sticky_backend_is_removed(
    numbers: set[int], data: st.DataObject
) -> None:
    """Shares are equal, and at most a tenth of the slots of others change."""
    backs = [ipaddress.ip_address(f"10.0.1.{number}") for number in sorted(numbers)]
    gone = data.draw(st.sampled_from(backs))
    before = sticky_slots(Counter(backs))
    after = sticky_slots(Counter(each for each in backs if each != gone))
    shares = [before.count(each) for each in backs]
    assert max(shares) - min(shares) <= 1
    kept = [(old, new) for old, new in zip(before, after, strict=True) if old != gone]
    assert sum(old != new for old, new in kept) <= BUCKETS / 10
    assert gone not in after


def test_sticky_slots_follow_weights() -> None:
    table = sticky_slots(Counter({IPS[0]: 1, IPS[1]: 3}))
    assert abs(table.count(IPS[1]) - 3 * table.count(IPS[0])) <= 3


def test_a_sticky_service_without_serving_backends_has_no_slots() -> None:
    table = BackendTable()
    table.put("a", Backend(frontend=VIPS[0], target=IPS[0], sticky=True, serving=False), 0.0)
    assert table.slots(VIPS[0]) == Slots()


def starting(ip: int, **state) -> Backend:
    record = EndpointRecord(
        name="t", endpoint_ip=str(IPS[ip]), service_disabled=True, fallback=True
    )
    return backend_of_record(record, VIPS[0], IPS[ip], local=False, **state)


@pytest.mark.parametrize("tier", [PREFERRED, OTHERS, SILENT, UNREACHABLE])
def test_starting_backends_are_used_only_while_none_is_healthy(tier: int) -> None:
    table = BackendTable()
    table.put("new", starting(1), 0)
    assert picks(table) == (IPS[1],)
    table.put("old", backend(tier=tier), 0)
    assert picks(table) == (IPS[0],)
    assert not table.avoided(VIPS[0])
    table.put("old", backend(tier=tier, serving=False), 0)
    assert picks(table) == (IPS[1],)


def test_a_starting_backend_keeps_its_connections() -> None:
    table = BackendTable()
    table.put("a", starting(0), 0)
    table.put("b", starting(1), 0)
    table.put("a", backend(), 0)
    assert picks(table) == (IPS[0],)
    assert not table.removed


def test_an_unreachable_starting_backend_is_avoided() -> None:
    table = BackendTable()
    lost = starting(0, path_state=PathState.LOST)
    table.put("a", lost, 0)
    table.put("b", starting(1), 0)
    assert picks(table) == (IPS[1],)
    assert table.avoided(VIPS[0]) == [lost]
