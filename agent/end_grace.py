"""Tells the managers that a task has ended while this node's daemon is stopped.

Usage: ``end_grace STATE_DIR RUN_DIR``. The keeper process runs this (``keeper.task_watch``).
It fails on a manager with autolock, whose key is encrypted.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import grpc.aio

from agent.member.state import StateDirectory
from agent.supervision import first_of
from swarm.api.overswarm.v1 import presence_pb2, presence_pb2_grpc
from swarm.identity.keystore import KeyStore
from swarm.model import Peer
from swarm.net.dialer import TlsDialer

CALL_SECONDS: Final = 5.0
ROUNDS: Final = 12
"""How often each manager is tried, with a pause of :data:`CALL_SECONDS` between the rounds."""


async def end_grace(state: StateDirectory, run_dir: Path) -> None:
    """Ask the managers to end this node's grace period."""
    info = state.load()
    if info is None:
        return
    credentials = KeyStore(state.certificates).load(None)
    with tempfile.TemporaryDirectory(prefix="dial", dir=run_dir) as directory:
        dialer = TlsDialer(directory=Path(directory), credentials=credentials)
        await first_of(dialer.run(), _report(dialer, info.others(state.load_managers())))


async def _report(dialer: TlsDialer, managers: Sequence[Peer]) -> None:
    for _ in range(ROUNDS if managers else 0):
        for manager in managers:
            with contextlib.suppress(grpc.aio.AioRpcError):
                async with dialer.channel(manager.addr) as channel:
                    stub = presence_pb2_grpc.PresenceStub(channel)
                    await stub.EndGrace(presence_pb2.EndGraceRequest(), timeout=CALL_SECONDS)
                    return
        await asyncio.sleep(CALL_SECONDS)


if __name__ == "__main__":
    asyncio.run(end_grace(StateDirectory(Path(sys.argv[1])), Path(sys.argv[2])))
