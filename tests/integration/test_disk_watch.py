"""The watch for calls that wait for a disk finds them, and only them."""

import os
import subprocess
import sys
from pathlib import Path

from support.disk_watch import watch

PROGRAM = """
import asyncio, sys
from pathlib import Path
import uvloop
from agent.dns.resolvconf import name_servers
from swarm.util import files
from swarm.util.disk import on_disk

async def main(state, memory):
    await on_disk(files.replace_file, state / "in-thread", b"", durable=True)
    files.replace_file(memory / "in-memory", b"")
    name_servers(Path("/proc/self/status"))

    files.sync_directory(memory)
    files.private_directory(state / "directory")
    name_servers(Path("/etc/resolv.conf"))
    await asyncio.to_thread(files.read_json, state / "in-shared-thread")

files.read_json(Path(sys.argv[2], "before-the-loop"))
uvloop.run(main(Path(sys.argv[2]), Path(sys.argv[3])))
"""


def test_calls_in_the_loop_and_in_shared_threads_are_reported(tmp_path):
    state, report = tmp_path / "state", tmp_path / "report"
    state.mkdir()
    variables = {
        "PYTHONPATH": str(Path(watch.__file__).with_name("site")),
        watch.REPORT_VARIABLE: str(report),
    }
    command = [sys.executable, "-c", PROGRAM, "--state-dir", state, tmp_path]
    subprocess.run(command, env=os.environ | variables, check=True)
    sync, *calls = (line for line in report.read_text().splitlines() if not line.startswith(" "))
    assert sync.startswith("os.fsync(")
    assert calls == [
        f"os.mkdir({state}/directory)",
        f"os.stat({state}/directory)",
        "open(/etc/resolv.conf)",
        f"open({state}/in-shared-thread)",
    ]
