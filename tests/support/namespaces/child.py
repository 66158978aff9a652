"""``child.py node|container``: calls functions in a network namespace of its own.

Requests and answers are pickles on standard input and output, each after its length.
"""

from __future__ import annotations

import os
import pickle
import struct
import sys
import traceback
from pathlib import Path

from agent.linux import rtnetlink
from support.namespaces.dataplanes import plane_stop, planes
from swarm.linux import libc


def main(role: str) -> None:
    """Serve requests until standard input ends."""
    libc.unshare(libc.CLONE_NEWNET)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # a new namespace inherits it
    out = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    source = sys.stdin.buffer
    if role == "node":
        rtnetlink.loopback_up()
    while head := source.read(4):
        function, args, kwargs = pickle.loads(source.read(struct.unpack("!I", head)[0]))
        try:
            answer = (True, function(*args, **kwargs))
        except Exception as error:  # noqa: BLE001  # raised in the test
            error.add_note(traceback.format_exc())
            answer = (False, error)
        data = pickle.dumps(answer)
        out.write(struct.pack("!I", len(data)) + data)
        out.flush()
    while planes:
        plane_stop()
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1])
