"""Fixtures for tests of the data plane."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.namespaces.overlay import Node, Overlay, network_of


@pytest.fixture
def world(tmp_path: Path, fast_path: bool) -> Iterator[Overlay]:
    with contextlib.closing(Overlay(tmp_path / "w", fast_path=fast_path)) as world:
        yield world


@pytest.fixture
def watching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes that are created afterwards act on the kernel's notifications.

    Their next periodic check is an hour away.
    """
    monkeypatch.setattr(Node, "repair_delay", 0.02)


@pytest.fixture
def network() -> Any:
    """The function that creates networks."""
    return network_of
