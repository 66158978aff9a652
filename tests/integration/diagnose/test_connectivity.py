"""The matrix of the nodes, and the program in the containers."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support.harness.ports import free_port

from swarm.model import ManagerStatus, Node, NodeState, NodeStatus
from swarmctl.diagnose import echo
from swarmctl.diagnose.connectivity import Connectivity, Kind, Result, outbound_target
from swarmctl.diagnose.output import print_connectivity
from swarmctl.lab.processes import wait_until


def test_outbound_access_is_tested_against_another_node():
    def node(name, address, state=NodeState.READY, **more):
        return Node(id=name, status=NodeStatus(state=state, addr=address), **more)

    manager = node("m1", "192.0.2.1", manager_status=ManagerStatus(addr="192.0.2.1:2377"))
    nodes = [node("w1", "192.0.2.2", NodeState.DOWN), manager, node("w2", "2001:db8::3")]
    assert outbound_target(nodes, "w2") == "192.0.2.1:2377"
    assert outbound_target(nodes, "m1") == "[2001:db8::3]:7946"
    assert outbound_target(nodes[:2], "m1") == ""


def test_the_matrix(capsys: pytest.CaptureFixture[str]) -> None:
    results = [
        Result(source=source, target=target, test=test, error=error)
        for source, target, test, error in (
            ("w10", "w2", Kind.TCP, ""),
            ("w2", "w10", Kind.TCP, "no answer"),
            ("w2", "w10", Kind.UDP, "\x1b[2J"),
            ("w2", "", Kind.SERVICE, ""),
        )
    ]
    found = Connectivity(
        nodes=("w10", "w2"), skipped={"w3": "it is paused"}, broken={}, results=tuple(results)
    )
    assert not found.works
    print_connectivity(found)
    lines = capsys.readouterr().out.splitlines()
    assert lines[:3] == ["from / to  w2  w10", "w2         -   ✗", "w10        ✓   -"]
    assert "✗    1 of 2    TCP connections by address" in lines
    assert sum(line.startswith("- not tested") for line in lines) == len(Kind) - 3
    assert lines[-2:] == [
        "? w3 was not tested: it is paused",
        "✗ w2 to w10: tcp (no answer), udp (?[2J)",
    ]


def test_the_program_in_the_containers() -> None:
    """It is passed as text, and needs no package."""
    port = free_port()
    text = Path(echo.__file__).read_text().replace(f"PORT = {echo.PORT}", f"PORT = {port}")

    def answers() -> bool:
        try:
            socket.create_connection(("127.0.0.1", port), timeout=5).close()
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.settimeout(0.2)
                sock.connect(("127.0.0.1", port))
                sock.send(b"hello")
                return sock.recv(100) == b"hello"
        except OSError:
            return False

    with subprocess.Popen([sys.executable, "-I", "-S", "-c", text]) as server:
        try:
            wait_until(answers, seconds=20, what="the program does not answer")
        finally:
            server.kill()
