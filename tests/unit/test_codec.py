"""Tests of the conversion between the model and protobuf messages."""

from __future__ import annotations

import contextlib
import dataclasses
import random
import types
import typing
from collections.abc import Mapping
from enum import IntEnum
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.harness.examples import examples

from swarm import model
from swarm.api import codec
from swarm.api.docker.swarmkit import dispatcher_pb2, objects_pb2
from swarm.errors import WireError

STORED = (model.Cluster, model.Node, model.Network, model.Service, model.Task)
CLASSES = tuple(
    each
    for each in vars(model).values()
    if isinstance(each, type) and dataclasses.is_dataclass(each)
)
HINTS = {each: typing.get_type_hints(each) for each in CLASSES}
TEXTS = ("", "a", "web", "\u00e9\u4e16", "x" * 300)
SERIALIZED = (b"", b"\xfa\x3f\x02hi")  # the second has an unknown field, which must survive


def random_value(hint: Any, rng: random.Random, owner: type[Any], name: str) -> Any:
    """Return a value of a field's type that fits into the protobuf field."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in {typing.Union, types.UnionType}:
        (inner,) = (each for each in arguments if each is not type(None))
        return None if rng.random() < 0.4 else random_value(inner, rng, owner, name)
    if origin is tuple:
        return tuple(random_value(arguments[0], rng, owner, name) for _ in range(rng.randrange(3)))
    if origin is Mapping:
        keys = rng.sample(TEXTS, rng.randrange(3))
        return {key: random_value(arguments[1], rng, owner, name) for key in keys}
    if hint in HINTS:
        return random_object(hint, rng)
    if issubclass(hint, IntEnum):
        return rng.choice(list(hint))
    if hint is bytes:
        field = codec._table(owner).message().DESCRIPTOR.fields_by_name[name.rstrip("_")]
        return rng.choice(SERIALIZED if field.message_type is not None else (b"", b"\0\xff"))
    choices: dict[Any, tuple[Any, ...]] = {
        str: TEXTS,
        bool: (False, True),
        int: (0, 1, 127, 128, 2**31 - 1),
    }
    return rng.choice(choices[hint])


def random_object(kind: type[Any], rng: random.Random) -> Any:
    content = {name: random_value(hint, rng, kind, name) for name, hint in HINTS[kind].items()}
    for union in codec._table(kind).message().DESCRIPTOR.oneofs:  # at most one member may be set
        members = [name for name in content if name.rstrip("_") in {f.name for f in union.fields}]
        chosen = rng.choice(members)
        content.update({name: None for name in members if name != chosen})
    for field in dataclasses.fields(kind):
        if "secret" in field.metadata:  # It is never encoded.
            content[field.name] = None
    return kind(**content)


@settings(max_examples=examples(30), deadline=None)
@pytest.mark.parametrize("kind", CLASSES, ids=lambda each: each.__name__)
@given(seed=st.integers(0, 2**32))
def test_decoding_reverses_encoding(kind: type[Any], seed: int) -> None:
    value = random_object(kind, random.Random(seed))
    encoded = codec.dumps(value)
    decoded = codec.loads(kind, encoded)
    assert decoded == value
    assert codec.dumps(decoded) == encoded


def test_the_key_of_a_keeper_is_never_encoded() -> None:
    status = model.NodeStatus(keeper=model.KeeperContact(address="192.0.2.1", key=b"key"))
    assert codec.dumps(status) == codec.dumps(model.NodeStatus())


def test_network_is_encoded_as_in_go() -> None:
    assert codec.dumps(model.Network(id="n1")).hex() == "0a026e3112020a001a020a00"
    assert codec.loads(model.Network, bytes.fromhex("0a026e31")) == model.Network(id="n1")


def test_heartbeat_response_is_encoded_as_in_go() -> None:
    message = dispatcher_pb2.HeartbeatResponse()
    message.period.seconds = 5
    assert message.SerializeToString().hex() == "0a020805"


def test_session_message_is_encoded_as_in_go() -> None:
    peer = model.WeightedPeer(peer=model.Peer(node_id="m", addr="a:1"), weight=10)
    key = model.EncryptionKey(subsystem="networking:gossip", key=b"\1\2", lamport_time=7)
    message = dispatcher_pb2.SessionMessage(session_id="s")
    message.managers.append(codec.encode(peer))
    message.network_bootstrap_keys.append(codec.encode(key))
    assert message.SerializeToString().hex() == (
        "0a01731a0c0a080a016d1203613a31100a22190a116e6574776f726b696e673a676f737369701a0201022007"
    )


def test_none_differs_from_an_empty_message() -> None:
    without = codec.dumps(model.Network(id="n"))
    empty = codec.dumps(model.Network(id="n", ipam=model.IPAMOptions()))
    assert without != empty
    assert codec.loads(model.Network, empty).ipam == model.IPAMOptions()
    assert codec.loads(model.Network, without).ipam is None


def test_times_keep_nanoseconds_also_before_the_epoch() -> None:
    for moment in (0, 1, 1_500_000_000, -1, -1_500_000_000):
        meta = model.Meta(created_at=moment)
        assert codec.loads(model.Meta, codec.dumps(meta)) == meta


@pytest.mark.parametrize("kind", STORED, ids=lambda each: each.__name__)
@given(data=st.binary(max_size=64))
def test_arbitrary_bytes_raise_only_wire_errors(kind: type[Any], data: bytes) -> None:
    with contextlib.suppress(WireError):
        codec.loads(kind, data)


def test_unknown_enumeration_values_are_wire_errors() -> None:
    message = objects_pb2.Task(id="t")
    message.desired_state = 7  # type: ignore[assignment]
    with pytest.raises(WireError, match="7 is not a TaskState"):
        codec.loads(model.Task, message.SerializeToString())


def test_times_that_nothing_can_show_are_refused() -> None:
    """One in the status of a task would break the lists of all clients."""
    message = dispatcher_pb2.UpdateTaskStatusRequest.TaskStatusUpdate()
    message.status.timestamp.seconds = 1 << 40
    with pytest.raises(WireError, match="out of range"):
        codec.decode(model.TaskStatus, message.status)
