"""Managers change objects too, for example their status. That must not make a command fail."""

from __future__ import annotations

from typing import Any

import pytest
from click.testing import CliRunner

from swarm.cli import node, service
from swarm.cli.api import Api
from swarm.cli.retry import UPDATE_ATTEMPTS
from swarm.errors import SwarmError


@pytest.mark.parametrize("conflicts", [UPDATE_ATTEMPTS - 1, UPDATE_ATTEMPTS])
@pytest.mark.parametrize(
    ("command", "words"),
    [
        (node.update, ["--availability", "active", "w1"]),
        (node.promote, ["w1"]),
        (service.scale, ["web=3"]),
    ],
)
def test_an_update_starts_again_from_the_current_object(
    monkeypatch: pytest.MonkeyPatch, command: Any, words: list[str], conflicts: int
) -> None:
    sent: list[str] = []

    def get(*_: object) -> Any:
        spec = {"Labels": {}, "Role": "worker", "Mode": {"Replicated": {}}}
        return {"ID": "a", "Version": {"Index": len(sent) + 1}, "Spec": spec}

    def call(_: Api, method: str, target: str, body: object) -> None:
        sent.append(target)
        if len(sent) <= conflicts:
            raise SwarmError("update out of sequence")

    monkeypatch.setattr(Api, "get", get)
    monkeypatch.setattr(Api, "call", call)
    result = CliRunner().invoke(command, words, standalone_mode=False)
    assert sent[-1].endswith(f"version={UPDATE_ATTEMPTS}")
    assert bool(result.exception or result.return_value) is (conflicts == UPDATE_ATTEMPTS)
