"""Resolves Compose files with the real program, for a cluster that is described by hand."""

import dataclasses
import textwrap

import pytest

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.docker.swarmkit.objects_pb2 import Service, Task
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.convert import from_json, to_json
from swarm.model import Node, NodeDescription, NodeState, NodeStatus
from swarm.reports.rollout import RolloutPhase, RolloutReport
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection
from swarmctl.deploy.model import ClusterState, TaskCounts


@pytest.fixture(scope="session")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("project")


@pytest.fixture(scope="session")
def resolve(directory):
    """Return a function that turns the text of a Compose file into the project ``shop``."""
    file = directory / "compose.yaml"
    selection = Selection(files=[str(file)], project_name="shop")
    compose = Compose(selection, f"unix://{directory}/no-engine.sock")

    def read(text):
        file.write_text(textwrap.dedent(text))
        return compose.read()

    return read


@pytest.fixture
def cluster():
    """Return an empty cluster, as seen from m1."""
    nodes = {}
    for name in ("m1", "m2"):
        status = NodeStatus(state=NodeState.READY)
        nodes[name] = Node(id=name, description=NodeDescription(hostname=name), status=status)
    return ClusterState(id="cluster", node_id="m1", nodes=nodes)


@pytest.fixture
def deployed(cluster):
    """Return a function that describes the cluster once a stack runs on one of its nodes."""

    def describe(stack, node="m1"):
        services, homes, tasks = {}, {}, []
        for name, service in stack.services.items():
            services[name] = Service(id=name, spec=from_json(ServiceSpec, to_json(service.spec)))
            running = types_pb2.TASK_STATE_RUNNING
            status = types_pb2.TaskStatus(state=running)
            tasks.append(Task(service_id=name, node_id=node, status=status, desired_state=running))
            if service.spec.annotations.labels.get("overswarm.sticky") == "true":
                homes[name] = {node}
        counts = dict.fromkeys(services, TaskCounts(running=1, desired=1, completed=1))
        rollouts = {
            name: RolloutReport(service_id=name, name=name, time=0, phase=RolloutPhase.COMPLETE)
            for name in services
        }
        return dataclasses.replace(
            cluster, services=services, counts=counts, rollouts=rollouts, homes=homes, tasks=tasks
        )

    return describe
