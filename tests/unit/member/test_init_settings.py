"""The settings that a new cluster gets."""

from __future__ import annotations

from google.protobuf import text_format

from agent.member.manager_client import merge_settings
from swarm.api.docker.swarmkit.specs_pb2 import ClusterSpec

DEFAULTS = """
    annotations {name: "default"} orchestration {task_history_retention_limit: 5}
    raft {snapshot_interval: 10000 election_tick: 10} dispatcher {heartbeat_period {seconds: 5 nanos: 1}}
"""  # noqa: E501


def merged(given):
    return merge_settings(*(text_format.Parse(text, ClusterSpec()) for text in (DEFAULTS, given)))


def test_settings_that_are_not_given_keep_their_defaults():
    spec = merged('annotations {labels {key: "a" value: "b"}} raft {election_tick: 20}')
    assert (spec.annotations.name, dict(spec.annotations.labels)) == ("default", {"a": "b"})
    assert (spec.raft.snapshot_interval, spec.raft.election_tick) == (10000, 20)
    assert spec.orchestration.task_history_retention_limit == 5


def test_task_history_can_be_zero():
    assert merged("orchestration {}").orchestration.task_history_retention_limit == 0


def test_duration_is_replaced_whole():
    spec = merged("dispatcher {heartbeat_period {seconds: 2}}")
    assert spec.dispatcher.heartbeat_period.ToNanoseconds() == 2_000_000_000
