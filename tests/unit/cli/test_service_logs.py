"""The options of ``service logs``."""

from __future__ import annotations

import click
import pytest

from swarmctl.cli.service_logs import _since, _tail


def test_tail() -> None:
    assert [_tail(text) for text in ("all", "0", "10")] == ["all", "0", "10"]
    with pytest.raises(click.BadParameter, match="many"):
        _tail("many")


def test_since(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time_ns", lambda: 100 * 10**9)
    assert _since("") == "0"
    assert _since("1m30s") == "10.000000000"
    assert _since("1970-01-01T00:00:05Z") == _since("1970-01-01T01:00:05+01:00") == "5.000000000"
    assert _since("5.25") == "5.250000000"
    with pytest.raises(click.BadParameter, match="yesterday"):
        _since("yesterday")
