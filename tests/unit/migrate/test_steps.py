"""What ``swarm migrate`` remembers, what it says comes next, and what an undo loses."""

from __future__ import annotations

import copy
import json

import pytest

from swarm.contract import AGENT_VERSION_LABEL
from swarm.docker.network_choice import NetworkChoice
from swarm.errors import HostError, PreconditionError
from swarm.model import EngineDescription, Node, NodeDescription, NodeRole, NodeSpec
from swarmctl.migrate.changes import lost_changes
from swarmctl.migrate.forward import next_steps
from swarmctl.migrate.journal import Journal, Plan, Record
from swarmctl.migrate.undo import _lost_defaults
from swarmctl.migrate.worker import detects_address

BEFORE = {
    "service": {"s": ["web", "1"], "d": ["db", "1"]},
    "network": {},
    "secret": {"p": ["password", "1"]},
    "config": {},
    "node": {"n": ["w1", "1"]},
    "tasks": {"s": ["t1", "t2"]},
    "settings": "1",
    "tokens": "1",
    "unlock key": "1",
    "root": "1",
}


def node(name: str, *, ours: bool = False, role: NodeRole = NodeRole.WORKER) -> Node:
    engine = EngineDescription(labels={AGENT_VERSION_LABEL: "1"} if ours else {})
    description = NodeDescription(hostname=name, engine=engine)
    return Node(id=name, spec=NodeSpec(desired_role=role), description=description)


def test_former_managers_come_first_in_the_next_steps():
    record = Record(node_id="m1", manager=True, demoted=["m2", "m3", "m4", "m5"])
    done = [node(name, ours=True, role=NodeRole.MANAGER) for name in ("m1", "m2")]
    nodes = [*done, node("a1"), node("m3", ours=True), node("m4"), node("a2", ours=True)]
    assert [step[:2] for step in next_steps(nodes, record)] == [
        ("m1", "swarm node promote m3"),
        ("m3", "swarm migrate"),
        ("m4", "swarm migrate"),
        ("m1", "swarm node promote m4"),
        ("m4", "swarm migrate"),
        ("a1", "swarm migrate"),
    ]
    assert next_steps(done, record) == []


def test_each_lost_change_is_listed():
    now = copy.deepcopy(BEFORE) | {"tokens": "2", "secret": {}}
    now["service"]["s"][1] = "2"
    now["node"]["x"] = ["w2", "1"]
    now["tasks"]["s"].append("t3")
    assert [line.partition(":")[0] for line in lost_changes(BEFORE, now)] == [
        "service web was changed",
        "secret password was removed",
        "node w2 is new",
        "service web has new tasks (1)",
        "the join tokens were replaced",
    ]


def test_moving_the_files_aside_can_be_repeated_and_reversed(tmp_path):
    journal = Journal(tmp_path)
    journal.swarm_dir.mkdir()
    (journal.swarm_dir / "file").write_text("Docker's")
    for _ in range(2):
        journal.move_aside()
        assert not list(journal.swarm_dir.iterdir())
    (journal.swarm_dir / "other").touch()
    with pytest.raises(HostError, match="not empty"):
        journal.move_back()
    (journal.swarm_dir / "other").unlink()
    journal.move_back()
    assert (journal.swarm_dir / "file").read_text() == "Docker's"


def test_files_without_their_journal_are_never_overwritten_or_used(tmp_path):
    journal = Journal(tmp_path)
    assert journal.load() is None
    journal.aside.mkdir()
    with pytest.raises(HostError, match="is missing"):
        journal.load()


@pytest.mark.parametrize(
    ("progress", "docker_node", "is_obsolete"),
    [
        ({"joined": True}, "new", True),
        ({"joined": True}, "", False),
        ({"joined": True, "undoing": True}, "old", False),
        ({"joined": True, "undoing": True}, "new", True),
        ({}, "old", False),
    ],
)
def test_a_migration_is_obsolete_once_docker_is_in_a_swarm_again(
    progress, docker_node, is_obsolete
):
    swarm = {"NodeID": docker_node, "LocalNodeState": "active" if docker_node else "inactive"}
    assert Record(node_id="old", manager=True, **progress).is_obsolete(swarm) == is_obsolete


def test_only_one_migration_runs_on_a_host(tmp_path):
    with Journal(tmp_path).locked(), pytest.raises(PreconditionError, match="already running"):
        Journal(tmp_path).locked().__enter__()


@pytest.mark.parametrize(
    ("saved", "address", "is_detected"),
    [
        ({}, "127.0.0.1", True),
        ({}, "192.0.2.7", False),
        ({"AdvertiseAddr": "127.0.0.1:2377"}, "127.0.0.1", False),
        ({"LocalAddr": "127.0.0.1"}, "127.0.0.1", False),
    ],
)
def test_a_workers_detected_address_does_not_become_fixed(tmp_path, saved, address, is_detected):
    journal = Journal(tmp_path)
    journal.aside.mkdir()
    (journal.aside / "docker-state.json").write_text(json.dumps(saved))
    record = Record(node_id="w", manager=False, advertise_addr=address, managers=["127.0.0.1:2377"])
    assert detects_address(journal, record) == is_detected


def test_an_undo_names_the_nodes_that_lose_their_default_encryption() -> None:
    plan = Plan(networks=NetworkChoice(defaults={"encrypted": ""}))
    assert _lost_defaults(plan, [node("w1")]) == []
    (loss,) = _lost_defaults(plan, [node("w1"), node("w2", ours=True)])
    assert loss.startswith("networks on w2 lose the option encrypted")
    assert "UNENCRYPTED" in loss
