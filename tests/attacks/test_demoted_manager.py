"""Attack: a demoted manager goes on using a copy of its old certificate."""

from __future__ import annotations

import shutil
import sys

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab

ATTACK = """
import asyncio, pathlib, sys
from swarm.api.docker.swarmkit import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc
from swarm.net.dialer import TlsDialer
from swarm.identity.keystore import KeyStore

async def main():
    directory = pathlib.Path(sys.argv[1])
    dialer = TlsDialer(directory=directory / "s", credentials=KeyStore(directory).load(None))
    running = asyncio.create_task(dialer.run())
    async with dialer.channel(sys.argv[2]) as channel:
        for method, request in (
            (control_pb2_grpc.ControlStub(channel).ListClusters, control_pb2.ListClustersRequest()),
            (ca_pb2_grpc.CAStub(channel).GetUnlockKey, ca_pb2.GetUnlockKeyRequest()),
        ):
            print((await method(request, timeout=20).code()).name)
    running.cancel()

asyncio.run(main())
"""


@pytest.mark.long
def test_it_gets_neither_join_tokens_nor_the_unlock_key() -> None:
    with clean_lab("demot") as lab:
        lab.up(managers=2, workers=0)
        lab.add_bare("stranger")
        copy = lab.state.run_dir("m1") / "copy"
        shutil.copytree(lab.state.state_dir("m2") / "certificates", copy)
        manager = f"{lab.state.require('m1').address}:2377"

        def attack() -> list[str]:
            result = lab.run("stranger", sys.executable, "-c", ATTACK, str(copy), manager)
            assert result.returncode == 0, result.stderr
            return result.stdout.split()

        assert attack() == ["OK", "OK"]
        Cluster(lab).swarm("m1", "node", "demote", "m2")
        # The role changes after the command has returned, when the node has left the Raft group.
        wait_until(
            lambda: attack() == ["PERMISSION_DENIED"] * 2, seconds=20, what=lambda: str(attack())
        )
