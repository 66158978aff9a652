"""Processes that an agent leaves behind when it is killed, and the next one finds."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.lifecycle import processes


async def test_only_processes_of_this_version_are_adopted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise old code would go on after an upgrade."""
    pid_path = tmp_path / "pid"
    left = processes.start(["sleep", "60"], pid_path)
    adopted = await processes.adopt(pid_path)
    assert adopted is not None
    assert adopted.pid == left.pid

    monkeypatch.setattr(processes, "version", lambda: "99.0.0")
    assert await processes.adopt(pid_path) is None
    assert await processes.wait(left, pid_path) == -15
    assert await processes.wait(adopted, pid_path) is None


async def test_a_process_that_has_ended_is_not_adopted(tmp_path: Path) -> None:
    """A zombie keeps its PID and start time until it is reaped, which init may do late."""
    pid_path = tmp_path / "pid"
    left = processes.start(["true"], pid_path)
    await processes.readable(left.fd)
    adopted = await processes.adopt(pid_path)
    assert await processes.wait(left, pid_path) == 0
    assert adopted is None
