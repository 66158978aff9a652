"""Tests of finding the processes of a host."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from support.waiting import wait_until

from swarmctl.lab.processes import belongs_to_lab, start_time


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


def test_a_process_runs_until_its_last_thread_has_ended() -> None:
    script = (
        "import ctypes, os, threading\n"
        "threading.Thread(target=lambda: os._exit(len(os.read(0, 1)))).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    with subprocess.Popen([sys.executable, "-S", "-c", script], stdin=subprocess.PIPE) as child:
        status = Path(f"/proc/{child.pid}/status")
        wait_until(lambda: "zombie" in status.read_text(), seconds=30, what="its first thread runs")
        assert start_time(child.pid)
        child.stdin.close()
        wait_until(lambda: not start_time(child.pid), seconds=30, what="it runs")
