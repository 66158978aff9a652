"""Only a host that stays up asks for a lease."""

import pytest

from agent.member import restart
from swarm.linux import shutdown


@pytest.mark.parametrize(
    ("program", "output", "is_ending"),
    [
        ("systemctl", "running", False),
        ("systemctl", "degraded", False),
        ("systemctl", "stopping", True),
        ("systemctl", "", None),
        ("runlevel", "N 3", False),
        ("runlevel", "3 6", True),
        ("unrelated", "", False),
    ],
)
def test_a_shutdown_is_recognized(tmp_path, monkeypatch, program, output, is_ending):
    script = tmp_path / program
    script.write_text(f"#!/bin/sh\necho {output}\nexit 1\n")
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(shutdown, "ANNOUNCE_TIMEOUT", 60)
    monkeypatch.setattr(shutdown, "SYSTEMD", tmp_path if program == "systemctl" else script)
    assert shutdown.is_shutting_down() is is_ending
    assert restart.host_stays_up() is (is_ending is False)


def test_the_last_phase_of_a_shutdown_is_recognized(tmp_path, monkeypatch):
    monkeypatch.setattr(shutdown, "SYSTEMD", tmp_path)
    monkeypatch.setattr(shutdown, "INIT_NAME", tmp_path / "comm")
    shutdown.INIT_NAME.write_text("systemd-shutdow\n")
    assert shutdown.is_shutting_down()
