"""The processor time by which the doctor tells a busy server from a hung one."""

import os
import socket

from agent.diagnostics.processes import cpu_milliseconds


def test_only_the_processes_with_the_socket_count():
    with socket.socket() as sock:
        inodes = {str(os.fstat(sock.fileno()).st_ino)}
        before = os.times()
        used = cpu_milliseconds([os.getpid()], inodes)
        after = os.times()
        assert cpu_milliseconds([os.getpid()], {"0"}) == 0
    assert round(1000 * sum(before[:2])) <= used <= round(1000 * sum(after[:2]))
