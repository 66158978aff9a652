"""Services with the largest specs that the managers accept."""

from __future__ import annotations

import pytest

from swarm.api.docker.swarmkit import control_pb2, dispatcher_pb2, dispatcher_pb2_grpc, types_pb2
from swarm.model import TaskState

pytestmark = pytest.mark.long


@pytest.fixture
def log_settings():
    return {}


async def test_the_tasks_of_large_specs_are_reported_and_removed(swarm):
    """Together, their specs do not fit into one transaction."""
    engine = await swarm.worker()
    session = await engine.register()
    await swarm.use_scheduler()
    tasks = swarm.view.tasks

    def spec(number):
        container = {"image": "nginx", "env": [f"A={str(number) * 250_000}"]}
        return {
            "annotations": {"name": "web"},
            "task": {"container": container},
            "replicated_job": {"max_concurrent": 1, "total_completions": 1},
        }

    made = await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec(1)))
    service_id = made.service.id
    for number in range(2, 7):  # each run leaves a task that its node has not stopped yet
        await swarm.until(lambda number=number: len(tasks) == number - 1)
        version = {"index": swarm.view.services.require(service_id).meta.version.index}
        await swarm.control.UpdateService(
            control_pb2.UpdateServiceRequest(
                service_id=service_id, service_version=version, spec=spec(number)
            )
        )
    await swarm.until(lambda: len(tasks) == 6)
    await swarm.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=service_id))
    await swarm.until(lambda: {task.desired_state for task in tasks} == {TaskState.REMOVE})
    status = {"state": types_pb2.TASK_STATE_SHUTDOWN}
    updates = [{"task_id": task.id, "status": status} for task in tasks]
    await dispatcher_pb2_grpc.DispatcherStub(engine.conn).UpdateTaskStatus(
        dispatcher_pb2.UpdateTaskStatusRequest(session_id=session.id, updates=updates)
    )
    await swarm.until(lambda: not len(tasks))
