"""Whether a command accepts connections."""

from __future__ import annotations

from agent.tasks.listening import listening_versions


def test_a_process_that_is_gone_does_not_listen() -> None:
    assert not listening_versions(f"/proc/{2**22 + 1}/ns/net")
