"""Runs the daemon on a lab host, for ``support.harness.forks``.

Usage: ``daemon_command.py NETNS UTS OPTION...``.
"""

import os
import runpy
import sys
from pathlib import Path

from agent.lifecycle import processes
from support.disk_watch import watch
from swarmctl.lab.enter import enter


def watch_disk_calls() -> None:
    """Watch this daemon and the managers that it starts."""
    start = processes.start

    def start_watched(command, pid_path, **options):
        if "manager" in command:
            paths = (str(Path(watch.__file__).with_name("site")), os.environ.get("PYTHONPATH"))
            options["env"]["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        return start(command, pid_path, **options)

    processes.start = start_watched
    watch.watch_daemon()


if __name__ == "__main__":
    os.setsid()
    enter(*sys.argv[1:3])
    del sys.argv[1:3]
    if watch.REPORT_VARIABLE in os.environ:
        watch_disk_calls()
    runpy.run_module("agent", run_name="__main__", alter_sys=True)
