"""Programs recognise an error by its code."""

from __future__ import annotations

import pytest

from manager.cluster.errors import SequenceError
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import NOT_MANAGER, NOT_MEMBER
from swarmctl.engineapi.errors import manager_refusal, not_found

MANAGER = {"node_id": "a", "manager": True}


@pytest.mark.parametrize(
    ("status", "text", "node", "http", "code"),
    [
        (SequenceError.status, str(SequenceError()), MANAGER, 500, "STALE_VERSION"),
        ("UNKNOWN", "anything else", MANAGER, 500, "UNKNOWN"),
        ("FAILED_PRECONDITION", "in use", MANAGER, 400, "FAILED_PRECONDITION"),
        # The node has become a manager since it refused the call.
        ("FAILED_PRECONDITION", NOT_MANAGER, MANAGER, 503, "NOT_MANAGER"),
        ("FAILED_PRECONDITION", NOT_MEMBER, MANAGER, 503, "NOT_IN_SWARM"),
        ("UNAVAILABLE", "", {}, 503, "NOT_IN_SWARM"),
        ("UNAVAILABLE", "", {"node_id": "a"}, 503, "NOT_MANAGER"),
        ("UNAVAILABLE", "", {"lifecycle": local_pb2.NODE_LIFECYCLE_LOCKED}, 503, "LOCKED"),
    ],
)
def test_a_failed_call_of_a_manager(status, text, node, http, code):
    error = manager_refusal(status, text, local_pb2.InfoResponse(**node))
    assert (error.code, error.body["code"]) == (http, code)


def test_the_http_status_gives_the_default():
    assert not_found("service", "web").body == {
        "message": "service web not found",
        "code": "NOT_FOUND",
    }


def test_an_outage_is_told_in_plain_words():
    error = manager_refusal("UNAVAILABLE", "the disk is full", local_pb2.InfoResponse(**MANAGER))
    assert (error.code, error.body["message"]) == (503, "the disk is full")
