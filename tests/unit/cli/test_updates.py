"""Managers change objects too, for example their status. That must not make a command fail."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from swarm.errors import StaleError
from swarmctl.cli.admin import node
from swarmctl.cli.api import Api
from swarmctl.cli.retry import UPDATE_ATTEMPTS
from swarmctl.cli.services import commands as service
from swarmctl.cli.services import edit as service_edit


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

    def call(_: Api, method: str, target: str, *_body: object) -> None:
        sent.append(target)
        if len(sent) <= conflicts:
            raise StaleError("changed")

    monkeypatch.setattr(Api, "get", get)
    monkeypatch.setattr(Api, "call", call)
    result = CliRunner().invoke(command, words, standalone_mode=False)
    assert sent[-1].endswith(f"version={UPDATE_ATTEMPTS}")
    assert bool(result.exception or result.return_value) is (conflicts == UPDATE_ATTEMPTS)


@pytest.mark.parametrize(
    ("command", "words", "attempts"),
    [
        (service.rollback, [], 1),
        (service_edit.update, ["--rollback"], 1),
        (service_edit.update, ["--force"], UPDATE_ATTEMPTS),
    ],
)
def test_only_a_rollback_is_not_repeated(
    monkeypatch: pytest.MonkeyPatch, command: Any, words: list[str], attempts: int
) -> None:
    """The conflict may be another rollback, which a second one would undo."""
    send = Mock(side_effect=StaleError("changed"))
    found = {"ID": "a", "Version": {"Index": 1}, "Spec": {"TaskTemplate": {}}}
    monkeypatch.setattr(Api, "get", lambda *_: found)
    monkeypatch.setattr(Api, "call", send)
    result = CliRunner().invoke(command, [*words, "web"], standalone_mode=False)
    assert isinstance(result.exception, StaleError)
    assert send.call_count == attempts
