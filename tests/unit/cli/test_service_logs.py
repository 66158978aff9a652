"""The options of ``service logs``."""

from __future__ import annotations

import click
import pytest

from swarmctl.cli.services.logs import _Prefixes, _since, checked_tail


def test_tail() -> None:
    assert [checked_tail(text) for text in ("all", "0", "10")] == ["all", "0", "10"]
    with pytest.raises(click.BadParameter, match="many"):
        checked_tail("many")


def test_since(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time_ns", lambda: 100 * 10**9)
    assert _since("") == "0"
    assert _since("1m30s") == "10.000000000"
    assert _since("1970-01-01T00:00:05Z") == _since("1970-01-01T01:00:05+01:00") == "5.000000000"
    assert _since("5.25") == "5.250000000"
    with pytest.raises(click.BadParameter, match="yesterday"):
        _since("yesterday")


def test_a_long_line_of_a_terminal_has_one_prefix(monkeypatch):
    monkeypatch.setattr(_Prefixes, "_describe", lambda _, task, node: f"{task}@{node} | ")
    prefix = b"NOON com.docker.swarm.node.id=n,com.docker.swarm.task.id=t "
    line = prefix + b"lo" + prefix + b"ng\n"
    assert _Prefixes(None, None).replace(line, timestamps=True) == b"NOON t@n | long\n"
