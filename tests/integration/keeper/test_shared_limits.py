"""Parked sockets do not count towards the limit of root's other programs."""

import contextlib
import os
import socket
import subprocess
import sys

import pytest

from agent.keeper import protocol
from agent.keeper.parking import ParkedSockets
from agent.keeper.protocol import PORT, Held
from swarm.linux import in_flight

pytestmark = pytest.mark.netns

LIMIT = 4096
"""The other program's limit on open files. Other tests park far fewer sockets."""

PASS_DESCRIPTOR = f"""
import resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, ({LIMIT}, {LIMIT}))
sender, receiver = socket.socketpair()
socket.send_fds(sender, [b"1"], [1])
"""


@pytest.mark.parametrize("uid", in_flight.UNUSED_UIDS)
def test_root_without_capabilities_can_still_pass_descriptors(uid, monkeypatch):
    monkeypatch.setattr(in_flight, "UNUSED_UIDS", (uid,))
    with socket.socket() as sock, contextlib.closing(ParkedSockets()) as parked:
        keys = map(str, range(LIMIT + 1))
        parked.change({(PORT, key): Held(PORT, key, "", (), (sock,)) for key in keys})
        unprivileged = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
        subprocess.run([*unprivileged, sys.executable, "-c", PASS_DESCRIPTOR], check=True)
    assert os.getresuid() == (0, 0, 0)


def test_a_failed_send_restores_the_user_id():
    with socket.socket(socket.AF_UNIX) as unconnected, pytest.raises(OSError, match="connected"):
        protocol.send(unconnected, [Held(PORT, "80", "", (), (unconnected,))])
    assert os.getresuid() == (0, 0, 0)


def test_without_another_user_id_sockets_are_sent_with_one_warning():
    program = """
import socket
from swarm.linux.in_flight import send_descriptors
sender, receiver = socket.socketpair()
for _ in range(2):
    send_descriptors(sender, b"1", [1])
    assert socket.recv_fds(receiver, 1, 1)[1]
"""
    command = ("setpriv", "--bounding-set=-setuid", "--inh-caps=-all", sys.executable, "-c")
    output = subprocess.check_output([*command, program], text=True)
    assert output.count("descriptors.limit_shared") == 1
