from __future__ import annotations

from pathlib import Path

import pytest
from support.samples.networks import World

from agent.ports import hostports


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr(hostports, "_enable_loopback", lambda *_: None)  # there is no interface
    return World(tmp_path)
