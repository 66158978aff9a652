"""The sizes of the BPF maps."""

from __future__ import annotations

from pathlib import Path

from agent.fastpath import libbpf
from agent.fastpath.fastpath import PROGRAMS


def test_the_reserves_of_many_cpus_leave_room_for_waiting_connections(monkeypatch):
    monkeypatch.setattr(libbpf, "_possible_cpus", lambda: 256)
    with libbpf.Programs((PROGRAMS / "host.o").read_bytes(), {}, only_maps=True) as programs:
        lines = Path(f"/proc/self/fdinfo/{programs.map('waiting')}").read_text().splitlines()
    assert f"max_entries:\t{8192 + 256 * 128}" in lines
