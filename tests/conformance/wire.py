"""Plays a raw HTTP exchange on one connection to $DOCKER_HOST. Each argument is one step.

``read`` prints the status line of the next response and skips its body. ``head`` does the same for
a response without a body. ``rest`` prints all text up to EOF, and ``shut`` half-closes. Any other
argument is sent, with ``|`` for a line break and ``<N>`` for N letters.
"""

import http.client
import os
import re
import socket
import sys


def read_response(stream, *, has_body):
    status = stream.readline().decode().split()[:2]
    headers = http.client.parse_headers(stream)
    if has_body and headers["Transfer-Encoding"]:
        while size := int(stream.readline(), 16):
            stream.read(size + 2)
        stream.readline()
    elif has_body:
        stream.read(int(headers.get("Content-Length", -1)))
    return " ".join([*status, headers.get("Connection", "")])


def play(client, steps):
    stream = client.makefile("rb")
    for step in steps:
        if step in {"read", "head"}:
            yield read_response(stream, has_body=step == "read")
        elif step == "rest":
            yield re.sub(rb"[^ -~]", b"", stream.read()).decode() + "(closed)"
        elif step == "shut":
            client.shutdown(socket.SHUT_WR)
        else:
            text = re.sub(r"<(\d+)>", lambda match: "x" * int(match[1]), step)
            client.sendall(text.replace("|", "\r\n").encode())


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(float(os.environ["PATIENCE"]))
        connection.connect(os.environ["DOCKER_HOST"].removeprefix("unix://"))
        for line in play(connection, sys.argv[1:]):
            sys.stdout.write(f"{line}\n")
