"""Messages of NetworkDB, byte for byte as engines send them."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.gossip.peer import network_event, table_event

from agent.gossip.networkdb import wire
from swarm.errors import WireError

names = st.text(st.characters(codec="utf-8", exclude_characters="/"), min_size=1, max_size=30)
times = st.integers(0, wire.MAX_TIME - 1)
network_events = st.builds(
    wire.NetworkEvent, joining=st.booleans(), time=times, node=names, network=names
)
messages = st.one_of(
    st.builds(wire.NodeEvent, joining=st.booleans(), time=times, node=names),
    network_events,
    st.builds(
        wire.TableEvent,
        action=st.sampled_from(wire.TableAction),
        time=times,
        owner=names,
        network=names,
        table=names,
        key=names,
        value=st.binary(max_size=100),
        residual=st.integers(0, 2**31 - 1),
    ),
    st.builds(
        wire.BulkSync,
        time=times,
        unsolicited=st.booleans(),
        node=names,
        networks=st.lists(names, max_size=4).map(tuple),
        payload=st.binary(max_size=60),
    ),
    st.builds(
        wire.NetworkPushPull,
        time=times,
        node=names,
        networks=st.lists(network_events, max_size=4).map(tuple),
    ),
)


def test_vectors() -> None:
    event = network_event("bbbbbbbbbbbb", 4, network="netA")
    assert wire.encode(event).hex() == "08011218080110041a0c62626262626262626262626222046e657441"
    assert wire.decode_untrusted(wire.encode(event)) == event
    assert wire.compound([]).hex() == "0805"
    assert wire.split_untrusted(bytes.fromhex("0805")) == []


@given(messages)
def test_messages_round_trip(message: wire.GossipMessage) -> None:
    assert wire.decode_untrusted(wire.encode(message)) == message


@given(st.binary(max_size=200))
def test_random_bytes_are_parsed_or_rejected(data: bytes) -> None:
    for parse in (wire.decode_untrusted, wire.split_untrusted):
        with contextlib.suppress(WireError):
            parse(data)


@pytest.mark.parametrize(
    "event",
    [
        network_event(""),
        network_event("n/1"),
        network_event("n" * 256),
        network_event("n1", wire.MAX_TIME),
        table_event("n1", 1, key=""),
        table_event("n1", 1, key="a/b"),
        table_event("n1", 1, key="k" * 1025),
        table_event("n1", 1, bytes(wire.MAX_VALUE + 1)),
    ],
)
def test_values_outside_the_limits_are_rejected(event: wire.Event) -> None:
    with pytest.raises(WireError):
        wire.decode_untrusted(wire.encode(event))


@pytest.mark.parametrize("data", ["0800", "0863", "08021200", "080112020803", "08021202080a"])
def test_unknown_types_are_rejected(data: str) -> None:
    """Of messages, presences and actions."""
    with pytest.raises(WireError):
        wire.decode_untrusted(bytes.fromhex(data))


def test_nesting_is_limited() -> None:
    data = wire.encode(network_event("n1"))
    for _ in range(wire.MAX_DEPTH):
        data = wire.compound([data])
    assert len(wire.split_untrusted(data)) == 1
    with pytest.raises(WireError, match="deeper"):
        wire.split_untrusted(wire.compound([data]))
