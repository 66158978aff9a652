"""Collects the messages that a node would get from the managers, for a migration's rehearsal."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from manager.cluster.runtime_spec import files_of
from manager.dispatcher.assignments import Assignments, is_assigned
from manager.rpc.dispatcher import encode_assignments
from manager.rpc.networks import attachable
from manager.rpc.policies import PolicyFeed
from manager.rpc.ports import PortFeeds
from manager.store import View
from swarm.api import codec
from swarm.api.docker.swarmkit import dispatcher_pb2
from swarm.api.overswarm.v1 import migration_pb2, networks_pb2, policy_pb2
from swarm.contract import AVAILABILITY_LABEL
from swarm.model import Network, Node, NodeAvailability, Task, TaskState


def node_workload(
    view: View, node_id: str, *, whole_swarm: bool = False
) -> migration_pb2.NodeWorkload:
    """Describe a node's live tasks, and everything that the node is sent in order to run them.

    ``whole_swarm`` adds all networks, and a sample task of each service that has none running on
    the node. That includes their secrets, so it must never be sent to a node.
    """
    node = _as_resumed(view.nodes.require(node_id))
    tasks = [task for task in view.tasks.by_node(node_id) if _is_live(task)]
    running = [task for task in tasks if task.status.state is TaskState.RUNNING]
    used = {own.network.id for own in node.attachments if own.network.spec.ingress}
    for task in running:
        used.update(assigned.network.id for assigned in task.networks)
    networks: dict[str, Network] = {network.id: network for network in attachable(view)}
    for assigned in (*node.attachments, *(own for task in tasks for own in task.networks)):
        networks[assigned.network.id] = assigned.network
    if whole_swarm:
        networks = {network.id: network for network in view.networks.all()}
        tasks += _samples(view, {task.service_id for task in tasks})
    ports: dict[str, policy_pb2.ServicePorts] = {}
    PortFeeds().changes(view, (service.id for service in view.services), ports)
    return migration_pb2.NodeWorkload(
        session=dispatcher_pb2.SessionMessage(session_id="rehearsal", node=codec.encode(node)),
        assignments=encode_assignments(_assignments(view, tasks)),
        networks=networks_pb2.WatchNetworksResponse(networks=map(codec.encode, networks.values())),
        policies=PolicyFeed(node_id).update(view),
        ports=policy_pb2.WatchPortsResponse(complete=True, services=ports),
        used_network_ids=sorted(used),
    )


def _is_live(task: Task) -> bool:
    is_wanted = max(task.status.state, task.desired_state) <= TaskState.RUNNING
    return is_wanted and is_assigned(task, task.node_id)


def _as_resumed(node: Node) -> Node:
    """Return a node with the availability that it gets back when its migration ends."""
    before = node.spec.annotations.labels.get(AVAILABILITY_LABEL, "").upper()
    availability = NodeAvailability.__members__.get(before, node.spec.availability)
    return replace(node, spec=replace(node.spec, availability=availability))


def _samples(view: View, present: set[str]) -> Iterator[Task]:
    """Yield a task without a node for each service that is not among the IDs in ``present``."""
    for service in view.services.all():
        if service.id not in present:
            unplaced = Task(
                id=service.id,
                service_id=service.id,
                service_annotations=service.spec.annotations,
                spec=service.spec.task,
                slot=1,
            )
            task = next(filter(_is_live, view.tasks.by_service(service.id)), unplaced)
            yield replace(task, node_id="")


def _assignments(view: View, tasks: list[Task]) -> Assignments:
    references = {reference for task in tasks for reference in files_of(task.spec)}
    files = []
    for reference in sorted(references):
        table = view.secrets if reference.kind == "secret" else view.configs
        if file := table.get(reference.id):
            files.append(file)
    return Assignments(
        complete=True, applies_to="", results_in="1", updates=tuple(tasks), files=tuple(files)
    )
