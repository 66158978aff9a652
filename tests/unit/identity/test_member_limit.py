"""How many connections of members a manager accepts."""

from __future__ import annotations

import resource

import pytest

from swarm.linux import capacity
from swarm.net.listener import ListenerLimits

GIB = 1 << 30


@pytest.mark.parametrize(
    ("memory", "files", "members"),
    [
        (8 * GIB, 1 << 20, 8192),
        (64 * GIB, 65536, 16384),
        (GIB // 4, 1 << 20, 512),
        (8 * GIB, 1024, 512),
    ],
)
def test_the_limit_depends_on_the_machine(
    monkeypatch: pytest.MonkeyPatch, memory: int, files: int, members: int
) -> None:
    monkeypatch.setattr(capacity, "memory_bytes", lambda: memory)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    assert ListenerLimits().members == members
