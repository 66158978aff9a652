"""The queue of broadcasts."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.gossip.swim.queue import TransmitLimitedQueue, retransmit_limit


@pytest.mark.parametrize(
    ("nodes", "transmits"), [(1, 4), (3, 4), (4, 6), (7, 12), (999, 12), (1000, 16)]
)
def test_retransmit_limit(nodes: int, transmits: int) -> None:
    assert retransmit_limit(4, nodes) == transmits


def test_order_is_fewest_transmits_then_longest_then_newest() -> None:
    queue = TransmitLimitedQueue(limit=100)
    for name, message in (("a", b"11"), ("b", b"22"), ("c", b"333")):
        queue.put(name, message)
    assert queue.take(room=4, overhead=1, limit=9) == [b"333"]
    assert queue.take(room=9, overhead=1, limit=9) == [b"22", b"11"]
    queue.put("d", b"4")
    assert queue.take(room=4, overhead=1, limit=9) == [b"4"]
    assert queue.take(room=5, overhead=1, limit=9) == [b"333"]


def test_newer_broadcast_replaces_the_one_of_the_same_name() -> None:
    queue = TransmitLimitedQueue(limit=100)
    queue.put("a", b"old")
    queue.put("a", b"new")
    assert [queue.take(room=99, overhead=0, limit=2) for _ in range(3)] == [[b"new"], [b"new"], []]
    assert "a" not in queue
    assert not queue


def test_full_queue_drops_what_was_sent_most() -> None:
    queue = TransmitLimitedQueue(limit=2)
    queue.put("sent", b"s")
    queue.take(room=9, overhead=0, limit=9)
    queue.put("waits", b"w")
    queue.put("new", b"n")
    assert ("sent" in queue, "waits" in queue, "new" in queue) == (False, True, True)
    assert queue.dropped == 1


@dataclass
class Item:
    """A broadcast in the simple implementation that the queue is compared with."""

    name: str
    message: bytes
    number: int
    transmits: int = 0


@given(
    st.lists(
        st.tuples(st.sampled_from("abcdefgh"), st.integers(0, 9)) | st.integers(0, 40), max_size=30
    )
)
def test_queue_agrees_with_a_simple_implementation(steps: list[tuple[str, int] | int]) -> None:
    queue = TransmitLimitedQueue(limit=1000)
    items: list[Item] = []
    for number, step in enumerate(steps):
        if isinstance(step, tuple):
            name, size = step
            queue.put(name, name.encode() * size)
            items = [item for item in items if item.name != name]
            items.append(Item(name, name.encode() * size, number))
            continue
        room, expected = step, []
        for item in sorted(items, key=lambda i: (i.transmits, -len(i.message), -i.number)):
            if len(item.message) + 2 <= room:
                room -= len(item.message) + 2
                item.transmits += 1
                expected.append(item.message)
        assert queue.take(room=step, overhead=2, limit=1000) == expected
