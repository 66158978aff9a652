"""A stop ends in time, whatever hangs."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, sys, threading
from agent.lifecycle.stop_limit import limit_stop
from swarm.process.log import configure
configure(level="info")
{}
"""
HANG = "threading.Thread(target=threading.Event().wait).start()"


def run(statements):
    command = [sys.executable, "-c", PROGRAM.format(statements)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_a_hanging_thread_does_not_keep_the_daemon_alive():
    result = run(f"{HANG}; limit_stop(0.1)")
    assert result.returncode == 1
    assert "daemon.stop.overdue" in result.stderr


def test_a_stop_in_time_is_not_delayed():
    assert run("limit_stop(3600)").returncode == 0


@pytest.mark.long
def test_a_blocked_interpreter_is_ended_by_the_kernel():
    result = run("import ctypes; limit_stop(0.5); ctypes.PyDLL(None).pause()")
    assert result.returncode == -signal.SIGALRM
