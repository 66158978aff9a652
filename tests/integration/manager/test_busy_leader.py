"""Real manager processes whose main loop does not run for a while."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

import grpc
import pytest
from bench.group import Managed, managers
from support.waiting import until

from swarm.api.docker.swarmkit import control_pb2

pytestmark = pytest.mark.long

BLOCK = """
import pathlib, signal, time

def compute(*_):
    pathlib.Path(__file__).with_name("blocked").touch()
    end = time.monotonic() + {seconds}
    while time.monotonic() < end:
        pass

signal.signal(signal.SIGUSR1, compute)
"""


async def leading(asked: Managed) -> str:
    """Return the leader's address; this waits for its answer."""
    answer = await asked.control.ListNodes(control_pb2.ListNodesRequest(), timeout=40)
    return str(next(n.manager_status.addr for n in answer.nodes if n.manager_status.leader))


@pytest.mark.parametrize(("seconds", "stays"), [(4, True), (60, False)])
async def test_a_busy_leader_stays_and_a_stuck_one_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seconds: int, stays: bool
) -> None:
    """The election timeout is one to two seconds."""
    (tmp_path / "sitecustomize.py").write_text(BLOCK.format(seconds=seconds))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    async with managers(3) as group:
        leader = await group.leader()
        other = next(each for each in group.managers if each is not leader)
        assert leader.process is not None
        leader.process.send_signal(signal.SIGUSR1)
        try:
            await until((tmp_path / "blocked").exists)
            with contextlib.suppress(grpc.RpcError):  # it fails if the leader is replaced late
                await leading(other)
            assert (await leading(other) == leader.address) is stays
        finally:
            await leader.end(kill=True)
