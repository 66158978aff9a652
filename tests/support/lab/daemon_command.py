"""Runs the daemon on a lab host, for ``support.harness.forks``.

Usage: ``daemon_command.py NETNS UTS OPTION...``.
"""

import os
import runpy
import sys

from swarmctl.lab.enter import enter

if __name__ == "__main__":
    os.setsid()
    enter(*sys.argv[1:3])
    del sys.argv[1:3]
    runpy.run_module("agent", run_name="__main__", alter_sys=True)
