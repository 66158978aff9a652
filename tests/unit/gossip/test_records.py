"""Values of the endpoint and the peer table."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.gossip.records import (
    ENDPOINT_TABLE,
    PEER_TABLE,
    EndpointRecord,
    PeerRecord,
    decode_endpoint_untrusted,
    decode_peer_untrusted,
    is_draining,
)
from swarm.api.networkdb import endpoint_pb2
from swarm.errors import WireError
from swarm.model import PortConfig, PortProtocol

FULL = EndpointRecord(
    name="web.1.x",
    service_name="web",
    service_id="s1",
    virtual_ip="10.1.0.2",
    endpoint_ip="10.1.0.3",
    ingress_ports=(
        PortConfig(name="p", protocol=PortProtocol.UDP, target_port=53, published_port=5353),
    ),
    aliases=("w",),
    task_aliases=("0123456789ab",),
    service_disabled=True,
    portless="09af",
)


def test_records_round_trip() -> None:
    assert decode_endpoint_untrusted(FULL.encode()) == FULL
    peer = PeerRecord(
        endpoint_ip="10.1.0.3/24", endpoint_mac="02:42:0a:01:00:03", tunnel_endpoint_ip="192.0.2.7"
    )
    assert decode_peer_untrusted(peer.encode()) == peer


def test_encoding_is_that_of_engines() -> None:
    plain = EndpointRecord(name="c1", endpoint_ip="10.1.0.3", task_aliases=("ab",))
    assert plain.encode() == (
        b"\x0a\x02c1" + b"\x22\x05<nil>" + b"\x2a\x0810.1.0.3" + b"\x42\x02ab"
    )
    assert decode_endpoint_untrusted(plain.encode()).virtual_ip == ""


@pytest.mark.parametrize(
    "record",
    [
        EndpointRecord(name="", endpoint_ip="10.1.0.3"),
        EndpointRecord(name="c", endpoint_ip=""),
        EndpointRecord(name="c", endpoint_ip="10.1.0.3/24"),
        EndpointRecord(name="c", endpoint_ip="fd00::9%x"),
        EndpointRecord(name="c" * 2000, endpoint_ip="10.1.0.3"),
        EndpointRecord(name="c", endpoint_ip="10.1.0.3", aliases=("a",) * 2000),
        EndpointRecord(
            name="c", endpoint_ip="10.1.0.3", ingress_ports=(PortConfig(target_port=70000),)
        ),
    ],
)
def test_unusable_endpoint_records_are_rejected(record: EndpointRecord) -> None:
    with pytest.raises(WireError):
        decode_endpoint_untrusted(record.encode())


@pytest.mark.parametrize(
    ("ip", "mac", "tunnel"),
    [
        ("10.1.0.3", "02:42:0a:01:00:03", "192.0.2.7"),
        ("10.1.0.3/99", "02:42:0a:01:00:03", "192.0.2.7"),
        ("x/24", "02:42:0a:01:00:03", "192.0.2.7"),
        ("fd00::9%x/64", "02:42:0a:01:00:03", "192.0.2.7"),
        ("10.1.0.3/24", "02:42:0a:01:00", "192.0.2.7"),
        ("10.1.0.3/24", "02:42:0a:01:00:03:04", "192.0.2.7"),
        ("10.1.0.3/24", "02:42:0a:01:00:03", ""),
    ],
)
def test_unusable_peer_records_are_rejected(ip: str, mac: str, tunnel: str) -> None:
    record = PeerRecord(endpoint_ip=ip, endpoint_mac=mac, tunnel_endpoint_ip=tunnel)
    with pytest.raises(WireError):
        decode_peer_untrusted(record.encode())


@given(st.binary(max_size=200))
def test_random_bytes_are_parsed_or_rejected(data: bytes) -> None:
    for parse in (decode_endpoint_untrusted, decode_peer_untrusted):
        for length in range(len(data) + 1):
            with contextlib.suppress(WireError):
                parse(data[:length])


@pytest.mark.parametrize(
    ("table", "value", "draining"),
    [
        (ENDPOINT_TABLE, FULL.encode(), True),
        (ENDPOINT_TABLE, EndpointRecord(name="c", endpoint_ip="10.1.0.3").encode(), False),
        (PEER_TABLE, FULL.encode(), False),
        (ENDPOINT_TABLE, b"\xff\xff", False),
    ],
)
def test_disabled_endpoint_is_draining(table: str, value: bytes, draining: bool) -> None:
    assert is_draining(table, value) is draining


def _with_range(first, count):
    numbers = range(first, first + count)
    ports = tuple(PortConfig(target_port=n - 1, published_port=n) for n in (80, *numbers))
    return EndpointRecord(name="c", endpoint_ip="10.1.0.3", ingress_ports=ports)


def test_ranges_are_merged_only_beyond_the_limit_of_listed_ports():
    listed, merged = _with_range(10000, 1023), _with_range(10000, 1024)
    assert len(listed.encode()) > 8000
    assert len(merged.encode()) < 100
    for record in (listed, merged):
        assert decode_endpoint_untrusted(record.encode()) == record


@pytest.mark.parametrize(("first", "count"), [(65000, 1024), (10000, 17000)])
def test_an_excessive_range_is_rejected(first, count):
    with pytest.raises(WireError, match="port"):
        decode_endpoint_untrusted(_with_range(first, count).encode())


def test_engines_take_a_fallback_for_a_plain_container() -> None:
    record = replace(FULL, fallback=True)
    assert decode_endpoint_untrusted(record.encode()) == record
    plain = EndpointRecord(name=FULL.name, endpoint_ip=FULL.endpoint_ip)
    message = endpoint_pb2.EndpointRecord.FromString(record.encode())
    message.ClearField("concealed")
    assert message.SerializeToString() == plain.encode()
