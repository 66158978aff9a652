"""Attack: the thief of a scheduler's certificate runs commands on the nodes."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support.lab.cluster import Cluster

from swarmctl.lab.state import LabState

pytestmark = pytest.mark.lab

ATTACK = """
import asyncio, pathlib, sys
import grpc
from google.protobuf.internal.encoder import _VarintBytes
from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc, specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2, scheduler_pb2_grpc
from swarm.net.dialer import TlsDialer
from swarm.scheduler import load_credentials, load_managers

async def main():
    directory, node = pathlib.Path(sys.argv[1]), sys.argv[2]
    dialer = TlsDialer(directory=directory / "sockets", credentials=load_credentials(directory))
    running = asyncio.create_task(dialer.run())
    async with dialer.channel(load_managers(directory)[0]) as channel:
        task = specs_pb2.TaskSpec()
        task.generic.kind = "process"
        task.generic.payload.Pack(scheduler_pb2.Process(argv=["sleep", "600"]))
        placement = scheduler_pb2.TaskPlacement(node_id=node)
        data = task.SerializeToString()  # once a field of the placement
        placement.MergeFromString(bytes([3 << 3 | 2]) + _VarintBytes(len(data)) + data)
        request = scheduler_pb2.CreateTasksRequest(placements=[placement])
        answer = await scheduler_pb2_grpc.SchedulerStub(channel).CreateTasks(request, timeout=20)
        print("a task:", answer.committed)
        service = specs_pb2.ServiceSpec(task=task)
        service.annotations.name, service.replicated.replicas = "evil", 1
        request = control_pb2.CreateServiceRequest(spec=service)
        try:
            await control_pb2_grpc.ControlStub(channel).CreateService(request, timeout=20)
            print("a service: True")
        except grpc.aio.AioRpcError as error:
            print("a service:", error.code().name)
    running.cancel()

asyncio.run(main())
"""


def test_the_thief_cannot_run_anything(cluster: Cluster, stranger: str) -> None:
    lab: LabState = cluster.lab.state
    stolen = Path(lab.run_dir("m1")) / "stolen"
    cluster.swarm("m1", "client-cert", "create", "stolen", "--out", str(stolen))
    node = cluster.swarm("m1", "node", "ls", "--filter", "name=w1", "--quiet").strip()
    result = cluster.lab.run(stranger, sys.executable, "-c", ATTACK, str(stolen), node)
    cluster.swarm("m1", "client-cert", "revoke", "stolen")
    assert result.stdout == "a task: False\na service: PERMISSION_DENIED\n", result.stderr
