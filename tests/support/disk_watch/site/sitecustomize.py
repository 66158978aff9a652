"""Starts the watch in a manager process that has this directory in its ``PYTHONPATH``."""

import runpy
import sys
from pathlib import Path

if "--state-dir" in sys.orig_argv:  # not in the manager's own children
    runpy.run_path(str(Path(__file__).parents[1] / "watch.py"))["watch_daemon"]()
