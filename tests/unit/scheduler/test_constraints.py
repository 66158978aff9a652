"""Placement constraints, platforms and preferences."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import InvalidArgumentError
from swarm.model import (
    Annotations,
    Node,
    NodeDescription,
    NodeRole,
    NodeSpec,
    NodeStatus,
    Platform,
    TaskSpec,
)
from swarm.scheduler.constraints import MAX_PREFERENCES, has_platform, parse, satisfies, spread_keys


class TestConstraints:
    NODE = Node(
        id="n1",
        spec=NodeSpec(annotations=Annotations(labels={"disk": "ssd"})),
        status=NodeStatus(addr="10.1.2.3"),
        description=NodeDescription(
            hostname="w1", platform=Platform(architecture="x86_64", os="linux")
        ),
        role=NodeRole.WORKER,
    )

    @pytest.mark.parametrize(
        ("text", "expected"),
        [
            ("node.role==worker", True),
            ("node.role != worker", False),
            ("node.hostname==W1", True),
            ("node.id==n2", False),
            ("node.labels.disk==ssd", True),
            ("node.labels.disk!=hdd", True),
            ("node.labels.rack==1", False),
            ("engine.labels.a==b", False),
            ("node.platform.os==linux", True),
            ("node.colour==red", False),
            ("nonsense", False),
            ("Node.Role==Worker", True),
            ("NODE.LABELS.disk==SSD", True),
            ("node.labels.DISK==ssd", False),
            ("node.ip==10.1.2.3", True),
            ("node.ip==10.1.0.1/16", True),
            ("node.ip!=10.1.0.0/16", False),
            ("node.ip!=fd00::/8", True),
            ("node.ip!=nonsense", False),
        ],
    )
    def test_expressions(self, text: str, expected: bool) -> None:
        placement = specs_pb2.Placement(constraints=[text]).SerializeToString()
        assert satisfies(placement, self.NODE) is expected

    def test_platforms(self) -> None:
        for architecture, expected in (
            ("x86_64", True),
            ("amd64", True),
            ("", True),
            ("arm64", False),
        ):
            placement = specs_pb2.Placement()
            placement.platforms.add(architecture=architecture, os="linux")
            assert has_platform(placement.SerializeToString(), self.NODE) is expected

    @given(st.text(max_size=40))
    def test_arbitrary_text_raises_only_invalid_argument_errors(self, text: str) -> None:
        with contextlib.suppress(InvalidArgumentError):
            key, _, value = parse(text)
            assert key
            assert value


@pytest.mark.parametrize("invalid", ["node.role==manager", " node.id"])
def test_an_invalid_preference_is_ignored_and_the_others_apply(invalid: str) -> None:
    placement = specs_pb2.Placement()
    for key in (invalid, "node.labels.zone"):
        placement.preferences.add().spread.spread_descriptor = key
    spec = TaskSpec(placement=placement.SerializeToString())
    assert spread_keys(spec.placement) == ("node.labels.zone",)


def test_the_limit_on_preferences_also_applies_to_services_of_earlier_releases() -> None:
    placement = specs_pb2.Placement()
    for _ in range(MAX_PREFERENCES + 1):
        placement.preferences.add().spread.spread_descriptor = "node.id"
    assert len(spread_keys(placement.SerializeToString())) == MAX_PREFERENCES
