"""Binary output arrives where the user has sent it, or the command fails."""

from __future__ import annotations

import os
import pty
import socket
import subprocess
import sys

import pytest

from swarm.errors import HostError, InvalidArgumentError
from swarmctl.cli.parsing.output_file import open_output

CONTENT = bytes(range(256)) * 1000
"""More than a pipe holds."""

WRITER = """
import sys
from swarmctl.cli.parsing.output_file import open_output
open_output(sys.argv[1]).write(bytes(range(256)) * 1000)
"""


@pytest.mark.parametrize(
    "script",
    [
        "write - >out",
        "write - | cat >out",
        "write /dev/stdout | cat >out",
        "ln -s /dev/stdout link; write link >out",
        "write >(cat >out); wait $!",
        "exec 5>out; write /dev/fd/5; test /dev/fd/5 -ef out",
        "mkfifo pipe; timeout 60 cat pipe >out & write pipe; wait; test -p pipe",
        "echo old >out; mkdir d; ln -s ../out d/a; ln -s d/a b; write b; test -L b -a -L d/a",
        "ln -s out link; write link; test -L link",
        "write ./-; mv ./- out",
    ],
)
def test_the_content_arrives(script, tmp_path):
    function = 'set -e; write() { "$PYTHON" -c "$WRITER" "$@"; }; '
    env = os.environ | {"PYTHON": sys.executable, "WRITER": WRITER}
    subprocess.run(["bash", "-c", function + script], cwd=tmp_path, env=env, check=True)
    assert (tmp_path / "out").read_bytes() == CONTENT


def test_a_descriptor_keeps_its_offset_and_may_be_a_socket(tmp_path):
    with (tmp_path / "out").open("wb", buffering=0) as file:
        file.write(b"a")
        open_output(f"/dev/fd/{file.fileno()}").write(b"b")
    assert (tmp_path / "out").read_bytes() == b"ab"
    ours, theirs = socket.socketpair()
    with ours, theirs:
        open_output(f"/proc/self/fd/{ours.fileno()}").write(b"c")
        assert theirs.recv(2) == b"c"


def test_a_reader_that_has_gone_is_an_error():
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb"), pytest.raises(HostError, match="Broken pipe"):
        open_output(f"/dev/fd/{writer}").write(CONTENT)


def test_a_terminal_is_refused():
    controller, terminal = pty.openpty()
    with os.fdopen(controller, "rb"), os.fdopen(terminal, "rb"):
        for name in (f"/dev/fd/{terminal}", os.ttyname(terminal)):
            with pytest.raises(InvalidArgumentError, match="is a terminal"):
                open_output(name)


def test_a_loop_of_links_and_a_closed_descriptor_are_errors(tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    for name in (str(tmp_path / "loop"), "/dev/fd/99999", "/dev/fd/" + "9" * 30):
        with pytest.raises(HostError, match="cannot write"):
            open_output(name)
