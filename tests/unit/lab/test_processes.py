"""Tests of finding the processes of a host."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmctl.lab.processes import belongs_to_lab


@pytest.mark.parametrize(
    ("environ", "cmdline", "expected"),
    [
        (b"A=b\0SWARM_LAB_HOST=lab/w1\0", b"sleep\09\0", True),
        (b"SWARM_LAB_HOST=lab/w10\0", b"sleep\09\0", False),
        (b"SWARM_LAB_HOST=lab\0", b"sleep\09\0", False),
        (b"", b"conmon\0--bundle\0/run/swarm-lab/lab/w1/run/x\0", True),
        (b"", b"conmon\0--bundle\0/run/swarm-lab/lab/w10/run/x\0", False),
        (b"", b"less\0/run/swarm-lab/lab/w1/log\0", False),
        (b"", b"", False),
    ],
)
def test_processes_are_found_by_environment_or_path(
    tmp_path: Path, environ: bytes, cmdline: bytes, expected: bool
) -> None:
    (tmp_path / "environ").write_bytes(environ)
    (tmp_path / "cmdline").write_bytes(cmdline)
    assert belongs_to_lab(tmp_path, b"SWARM_LAB_HOST=lab/w1", b"/run/swarm-lab/lab/w1/") is expected


def test_processes_of_all_hosts(tmp_path: Path) -> None:
    (tmp_path / "environ").write_bytes(b"SWARM_LAB_HOST=lab/w1\0")
    (tmp_path / "cmdline").write_bytes(b"")
    assert belongs_to_lab(tmp_path, b"SWARM_LAB_HOST=lab", b"/none/")
    assert not belongs_to_lab(tmp_path, b"SWARM_LAB_HOST=la", b"/none/")
