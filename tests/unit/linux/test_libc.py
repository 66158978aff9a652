"""System calls that relocatable builds of Python lack."""

from __future__ import annotations

import os
import select
import signal
import subprocess

import pytest

from swarm.linux import libc


def test_a_process_is_signalled_and_awaited_through_its_descriptor():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        descriptor = libc.pidfd_open(child.pid)
        assert not os.get_inheritable(descriptor)
        libc.pidfd_send_signal(descriptor, signal.SIGKILL)
        assert select.select([descriptor], [], [], 60)[0]
        assert child.wait() == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        libc.pidfd_send_signal(descriptor, signal.SIGKILL)
    os.close(descriptor)


def test_a_process_that_does_not_exist_has_no_descriptor():
    with pytest.raises(ProcessLookupError):
        libc.pidfd_open(2**22 + 1)  # above PID_MAX_LIMIT


def test_a_file_in_memory_is_not_inherited():
    with os.fdopen(libc.memfd_create("test"), "w+b", buffering=0) as file:
        assert not os.get_inheritable(file.fileno())
        file.write(b"key")
        assert os.pread(file.fileno(), 3, 0) == b"key"
