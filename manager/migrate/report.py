"""Builds the migration report that ``swarm migrate check --format json`` prints."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from manager.cluster.node_move import stranded_data
from manager.migrate.docker_state import DockerState
from manager.store import View
from swarm.api.docker.swarmkit import objects_pb2, types_pb2
from swarm.contract import PREDEFINED_LABEL
from swarm.model import Node, NodeRole, NodeState
from swarm.reports.migration import Code

_WARNINGS: Final = frozenset(
    {
        Code.LOCAL_TASKS,
        Code.DIFFERENT,
        Code.BRIDGED,
        Code.ROUTED,
        Code.UNINSPECTED,
        Code.STAYS_WITH_DATA,
    }
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A problem with one object, and what the user can do about it.

    ``late_advice`` replaces advice that cannot be followed once the takeover has begun.
    """

    code: Code
    kind: str
    id: str
    name: str
    problem: str
    advice: str
    late_advice: str = ""


def describe(
    state: DockerState, view: View, findings: list[Finding], bridged: Iterable[str] = ()
) -> dict[str, Any]:
    """Return the migration report as a JSON-serializable dictionary.

    ``bridged`` are the names of the networks that the conversion has given the option for bridging.
    """
    cluster = view.clusters.only()
    addresses = {member.node_id: member.addr for member in state.members.values()}
    # Read the tasks from Docker's state, because the view lacks those of rejected services.
    tasks = [objects_pb2.Task.FromString(data) for data in state.objects["task"].values()]
    running = [task for task in tasks if task.status.state == types_pb2.TASK_STATE_RUNNING]
    networks = [
        objects_pb2.Network.FromString(data).spec for data in state.objects["network"].values()
    ]
    return {
        "ClusterID": cluster.id,
        "NodeID": state.node_id,
        "Index": state.index,
        "Autolock": cluster.spec.encryption_config.auto_lock_managers,
        "Counts": {
            "Nodes": len(state.objects["node"]),
            "Networks": sum(PREDEFINED_LABEL not in spec.annotations.labels for spec in networks),
            "Services": len(state.objects["service"]),
            "RunningTasks": sum(bool(task.service_id) for task in running),
            "Secrets": len(state.objects["secret"]),
            "Configs": len(state.objects["config"]),
        },
        "Nodes": [_node(node, addresses.get(node.id, "")) for node in view.nodes.all()],
        "StrandedByDrain": stranded_data(view, state.node_id),
        "Bridged": sorted(bridged),
        "Findings": [
            {
                "Severity": "warning" if finding.code in _WARNINGS else "error",
                "Code": finding.code,
                "Kind": finding.kind,
                "ID": finding.id,
                "Name": finding.name,
                "Problem": finding.problem,
                "Advice": finding.advice,
                "LateAdvice": finding.late_advice or finding.advice,
            }
            for finding in findings
        ],
    }


def hostname_of(node: Node) -> str:
    return node.hostname or node.id


def _node(node: Node, manager_addr: str) -> dict[str, Any]:
    engine = node.description.engine if node.description else None
    down = node.status.state is NodeState.DOWN
    # A demotion is complete when the node has exchanged its certificate.
    roles = [node.role, node.spec.desired_role]
    if not down:
        roles.append(node.certificate.role)
    role = "manager" if manager_addr or NodeRole.MANAGER in roles else "worker"
    return {
        "ID": node.id,
        "Hostname": hostname_of(node),
        "Role": role,
        "Down": down,
        "ManagerAddr": manager_addr,
        "EngineVersion": engine.engine_version if engine else "",
    }
