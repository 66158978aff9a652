"""How a host joins a swarm."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import StaleError
from swarmctl.cli.admin.cluster import join
from swarmctl.cli.admin.settings import join_token, update
from swarmctl.cli.api import Api


def test_the_token_need_not_be_in_the_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every user of the host can read that."""
    requests: list[Any] = []

    def answer(request: Any, timeout: float) -> Any:
        requests.append(request)
        return local_pb2.JoinResponse(node_id="n", manager=False)

    client = SimpleNamespace(local=SimpleNamespace(Join=answer))
    monkeypatch.setattr("swarm.client.connect", lambda _: nullcontext(client))
    words = ["--token", "-", "192.0.2.1"]
    result = CliRunner().invoke(join, words, input="SWMTKN-1-x\n", standalone_mode=False)
    assert result.exception is None
    assert requests[0].token == "SWMTKN-1-x"  # no real one


def test_a_rotation_tries_again_if_managers_changed_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    versions = iter(range(1, 10))
    updates = []

    def get(_: Api, target: str) -> Any:
        tokens = {"Worker": "SWMTKN-1-x"}
        return {"Version": {"Index": next(versions)}, "Spec": {}, "JoinTokens": tokens}

    def call(_: Api, method: str, target: str, body: object) -> None:
        updates.append((method, target))
        if len(updates) < 3:
            raise StaleError("changed")

    monkeypatch.setattr(Api, "get", get)
    monkeypatch.setattr(Api, "call", call)
    result = CliRunner().invoke(join_token, ["-q", "--rotate", "worker"], standalone_mode=False)
    assert (result.exception, result.output) == (None, "SWMTKN-1-x\n")
    assert updates == [
        ("POST", f"/swarm/update?version={version}&rotateWorkerToken=1") for version in (1, 2, 3)
    ]


@pytest.mark.parametrize(("count", "warns"), [("0", False), ("3", True)])
def test_max_snapshots_has_no_effect_and_says_so(
    monkeypatch: pytest.MonkeyPatch, count: str, warns: bool
) -> None:
    spec = {"EncryptionConfig": {"AutoLockManagers": False}, "Raft": {}}
    monkeypatch.setattr(Api, "get", lambda *_: {"Version": {"Index": 1}, "Spec": spec})
    monkeypatch.setattr(Api, "call", lambda *_: None)
    result = CliRunner().invoke(update, ["--max-snapshots", count], standalone_mode=False)
    assert spec["Raft"] == {"KeepOldSnapshots": int(count)}
    assert ("has no effect: managers keep one snapshot" in result.stderr) is warns
