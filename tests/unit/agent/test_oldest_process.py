"""The doctor reads a task's files through its first process, also after IDs have wrapped around."""

import os
import subprocess

from agent.diagnostics.processes import oldest


def test_the_start_time_decides():
    gone = 0
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as visitor:
        assert oldest([gone, visitor.pid, os.getpid()]) == os.getpid()
    assert oldest([]) == 0
