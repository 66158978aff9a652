"""Limits of what managers may send."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.session import wire
from agent.session.events import File
from swarm.api.docker.swarmkit import dispatcher_pb2, types_pb2
from swarm.contract import CLONE_REFUSAL, DENIAL_KEY
from swarm.errors import Denial, WireError


@pytest.mark.parametrize(
    ("trailer", "text", "denial"),
    [
        ("removed-node", "in any words", Denial.REMOVED_NODE),
        ("from-the-future", "node n1 not found", None),
        (None, "Permission denied: node n1 was removed from swarm", Denial.REMOVED_NODE),
        (None, "Permission denied: node m1 was removed from swarm", None),
        # Compatibility with 0.13: its managers send only words.
        (None, "node n1 was removed from this cluster", Denial.REMOVED_NODE),
        (None, "node n1 not found", Denial.UNKNOWN_NODE),
        (None, f"{CLONE_REFUSAL}n1, which runs at 192.0.2.1", Denial.CLONE),
    ],
)
def test_why_a_manager_refuses_a_node(
    trailer: str | None, text: str, denial: Denial | None
) -> None:
    metadata = [(DENIAL_KEY, trailer)] if trailer else []
    assert wire.denial_untrusted(metadata, text, "n1") is denial


def test_session_message_of_a_docker_engine() -> None:
    golden = bytes.fromhex(
        "0a01731a0c0a080a016d1203613a31100a22190a116e6574776f726b696e673a676f737369701a02010220072a0152"
    )
    update = wire.session_untrusted(dispatcher_pb2.SessionMessage.FromString(golden))
    assert update.session_id == "s"
    assert update.managers[0].peer.addr == "a:1"
    assert update.keys[0].lamport_time == 7
    assert update.root_ca == b"R"
    assert update.node is None


@pytest.mark.parametrize(
    "message",
    [
        dispatcher_pb2.SessionMessage(),
        dispatcher_pb2.SessionMessage(session_id="s" * 200),
        dispatcher_pb2.SessionMessage(session_id="s", root_ca=b"x" * (65 * 1024)),
        dispatcher_pb2.SessionMessage(session_id="s", live_tasks=[""] * (wire.MAX_LISTED + 1)),
        dispatcher_pb2.SessionMessage(
            session_id="s", listed_addresses=[""] * (wire.MAX_LISTED + 1)
        ),
        dispatcher_pb2.SessionMessage(
            session_id="s", managers=[types_pb2.WeightedPeer()] * (wire.MAX_MANAGERS + 1)
        ),
        dispatcher_pb2.SessionMessage(
            session_id="s",
            network_bootstrap_keys=[types_pb2.EncryptionKey()] * (wire.MAX_KEYS + 1),
        ),
        dispatcher_pb2.SessionMessage(
            session_id="s",
            managers=[types_pb2.WeightedPeer(peer=types_pb2.Peer(addr="h" * 300))],
        ),
    ],
)
def test_message_beyond_a_limit_is_rejected(message: dispatcher_pb2.SessionMessage) -> None:
    with pytest.raises(WireError):
        wire.session_untrusted(message)


def test_manager_without_an_address_is_ignored() -> None:
    message = dispatcher_pb2.SessionMessage(
        session_id="s", managers=[types_pb2.WeightedPeer(peer=types_pb2.Peer(node_id="x"))]
    )
    assert wire.session_untrusted(message).managers == ()


def test_task_without_an_id_is_rejected() -> None:
    message = dispatcher_pb2.AssignmentsMessage()
    message.changes.add().assignment.task.node_id = "n"
    with pytest.raises(WireError):
        wire.assignments_untrusted(message)


def test_files_arrive_beside_the_tasks() -> None:
    message = dispatcher_pb2.AssignmentsMessage(results_in="1")
    secret = message.changes.add().assignment.secret
    secret.id, secret.spec.data = "s", b"hush"
    removed = message.changes.add(action=dispatcher_pb2.AssignmentChange.REMOVE)
    removed.assignment.config.id = "c"
    update = wire.assignments_untrusted(message)
    assert not update.tasks
    assert update.files == {("secret", "s"): File(b"hush"), ("config", "c"): None}
    secret.spec.templating.name = "golang"
    assert wire.assignments_untrusted(message).files["secret", "s"].templating.name == "golang"


@given(st.binary(max_size=300))
def test_any_bytes_parse_or_raise_wire_error(data: bytes) -> None:
    for kind, parse in (
        (dispatcher_pb2.SessionMessage, wire.session_untrusted),
        (dispatcher_pb2.AssignmentsMessage, wire.assignments_untrusted),
    ):
        message = kind()
        try:
            message.ParseFromString(data)
        except Exception:  # noqa: BLE001  # gRPC's concern, not the parser's
            continue
        try:
            parse(message)  # type: ignore[operator]
        except WireError:
            continue
