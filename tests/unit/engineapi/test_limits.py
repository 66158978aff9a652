"""Extreme values in requests get a clear refusal."""

from __future__ import annotations

import json

import pytest

from manager.store.addresses import parse_address
from swarm.api.docker.swarmkit import logbroker_pb2, specs_pb2
from swarm.docker.convert import from_json
from swarm.errors import InvalidArgumentError
from swarm.util.untrusted import MAX_OBJECTS, json_untrusted
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers import logs
from swarmctl.text import natural

DIGITS = "9" * 5000


def test_huge_numbers():
    for parse, text in [(logs._tail, DIGITS), *((logs._nanoseconds, "9" * n) for n in (12, 5000))]:
        with pytest.raises(RefusedError):
            parse(text)
    with pytest.raises(InvalidArgumentError):
        parse_address(f"10.0.0.1/{DIGITS}")
    assert sorted([DIGITS, "10", "2"], key=natural) == ["2", "10", DIGITS]


def test_a_log_line_with_an_impossible_time_is_shown():
    message = logbroker_pb2.LogMessage(timestamp={"seconds": 2**62, "nanos": -1})
    prefix = logs._prefix(message, timestamps=True, details=False)
    assert prefix == b"0001-01-01T00:00:00.999999999Z "


def test_the_objects_in_a_body_are_limited():
    assert len(json_untrusted(json.dumps([{}] * MAX_OBJECTS))) == MAX_OBJECTS
    with pytest.raises(ValueError, match="objects"):
        json_untrusted(json.dumps([{}] * (MAX_OBJECTS + 1)))


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (specs_pb2.SecretSpec, {"Data": "correct horse"}),
        (specs_pb2.ClusterSpec, {"CAConfig": {"SigningCAKey": ["correct horse"]}}),
    ],
)
def test_a_badly_encoded_secret_is_not_quoted(kind, body):
    with pytest.raises(InvalidArgumentError, match=r"^invalid \w+: check its encoding$"):
        from_json(kind, body)
