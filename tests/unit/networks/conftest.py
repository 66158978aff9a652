from __future__ import annotations

from pathlib import Path

import pytest
from support.samples.networks import SampleNode

from agent.ports import hostports


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SampleNode:
    monkeypatch.setattr(hostports, "_enable_loopback", lambda *_: None)  # there is no interface
    return SampleNode(tmp_path)
