"""Takes over a Docker swarm by starting our manager on one of its manager hosts.

There is never more than one set of managers. Docker itself demotes the other managers first, so
that this host has the only copy of the log. That manager then stops for good, and only after that
are its files converted. Our manager starts on the same address with the same CA, so the other
engines reconnect to it as they would after a restart.
"""

from __future__ import annotations

import socket
from dataclasses import replace
from functools import partial
from typing import Any, Final

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import DeadlineError, PreconditionError
from swarm.model import NodeState
from swarm.net.sockets import split_target
from swarm.reports.migration import Code
from swarmctl.migrate import bridging, pauses
from swarmctl.migrate.changes import inventory
from swarmctl.migrate.check import CheckFailedError, check_files, check_swarm
from swarmctl.migrate.converter import Report, convert
from swarmctl.migrate.docker import hostname
from swarmctl.migrate.host import Host
from swarmctl.migrate.inventory import docker_tasks, our_tasks
from swarmctl.migrate.journal import Plan, Record
from swarmctl.migrate.rehearsal import Rehearsal

PROBE_TIMEOUT: Final = 2.0
RECONNECT_TIMEOUT: Final = 60.0
"""How long to wait for nodes to reconnect, in seconds. Docker retries at least every 8 seconds."""

_ENDED: Final = frozenset({"complete", "shutdown", "failed", "rejected", "remove", "orphaned"})


def check(host: Host, record: Record, plan: Plan, rehearsal: Rehearsal, *, force: bool) -> Report:
    """Check the swarm and add its running tasks to the plan. Raises CheckFailedError."""
    host.progress.step("Checking the swarm")
    report = _require_ready(check_swarm(rehearsal, host.unlock_key, plan, force=force))
    host.warn_of(report["Findings"])
    running, elsewhere = docker_tasks(host.docker, record.node_id)
    plan.before = replace(plan.before, running=running, elsewhere=elsewhere)
    return report


def prepare(host: Host, record: Record, plan: Plan, report: Report) -> None:
    """Demote the other managers, and drain or pause nodes, before Docker leaves the swarm.

    ``report`` is the result of :func:`check`.
    """
    nodes = host.docker.nodes()
    own = next(node for node in nodes if node["ID"] == record.node_id)
    others = [node for node in nodes if "ManagerStatus" in node and node is not own]
    record.advertise_addr = own["ManagerStatus"]["Addr"]
    record.autolock = report["Autolock"]
    record.availability = record.availability or own["Spec"]["Availability"]
    record.demoted += [node["ID"] for node in others if node["ID"] not in record.demoted]
    host.journal.save(record)
    if plan.drains:
        host.progress.step("Draining this node")
        host.wait(partial(_drain, host, record.node_id))
    pauses.pause(host, record, everyone=plan.adopts and bool(report["StrandedByDrain"]))
    # The leader comes last, so that there is at most one election.
    for node in sorted(others, key=lambda node: node["ManagerStatus"].get("Leader", False)):
        host.progress.step(f"Demoting the manager {hostname(node)}; its containers keep running")
        host.wait(partial(_demote, host, node))
    if record.demoted or plan.drains or _other_managers(report):
        host.progress.step("Checking the swarm again")
        host.wait(partial(_unsettled_nodes, host))
        host.wait(partial(_remaining_managers, host, plan))


def converted(host: Host, record: Record, plan: Plan) -> bytes:
    """Convert the stopped Docker manager's files to the state for our manager."""
    key = host.unlock_key() if record.autolock else ""
    tasks = plan.before.tasks if plan.drains else []
    drained = [task.task_id for task in tasks if task.service in plan.before.running]  # no jobs
    report, state = convert(
        host.journal.aside, key, output="state", drained=drained, networks=bridging.final(plan)
    )
    # An update that has begun since the check is finished by our scheduler.
    for finding in report["Findings"]:
        if finding["Code"] == Code.UNSUPPORTED:
            raise PreconditionError(
                f"{finding['Kind']} {finding['Name']} has changed since the check:"
                f" {finding['Problem']}"
            )
    if names := _other_managers(report):
        raise PreconditionError(f"{names} has become a manager since the check")
    return state


def restore(host: Host, record: Record, state: bytes) -> None:
    """Start our manager from the converted state."""
    host.progress.step(f"Starting the manager on {record.advertise_addr}")
    request = local_pb2.RestoreRequest(
        state=state,
        listen_addr=record.listen_addr,
        advertise_addr=record.advertise_addr,
        data_path_addr=record.data_path_addr,
        availability=types_pb2.NodeAvailability.Value(
            f"NODE_AVAILABILITY_{record.availability.upper()}"
        ),
    )
    host.daemon.local.Restore(request, timeout=host.enter_timeout)


def finish(host: Host, record: Record) -> None:
    """Record a fingerprint of the swarm for a later undo, and wait for the nodes to reconnect."""
    if not record.inventory:
        record.inventory = inventory(host.daemon)
        host.journal.save(record)
    host.progress.step("Waiting for the nodes to reconnect")

    def pending() -> str:
        absent = [node for node in host.daemon.nodes() if node.status.state is NodeState.UNKNOWN]
        noun = "node" if len(absent) == 1 else "nodes"
        return f"{len(absent)} {noun}" if absent else ""

    try:
        host.wait(pending, timeout=min(RECONNECT_TIMEOUT, host.timeout))
    except DeadlineError as error:
        host.progress.warn(f"{error}: see 'swarm node ls'")


def tasks(host: Host, record: Record) -> tuple[dict[str, int], dict[str, str]]:
    """Fetch the running task counts and the tasks on other nodes from our manager."""
    ready = {node.id for node in host.daemon.nodes() if node.status.state is NodeState.READY}
    all_tasks = host.daemon.tasks()
    on_ready_nodes = [task for task in all_tasks if task.node_id in ready]
    running, _ = our_tasks(host.daemon.services(), on_ready_nodes, record.node_id)
    _, elsewhere = our_tasks(host.daemon.services(), all_tasks, record.node_id)
    return running, elsewhere


def _require_ready(report: Report) -> Report:
    if not report["Ready"]:
        raise CheckFailedError(report)
    return report


def _drain(host: Host, node_id: str) -> str:
    host.docker.update_node(node_id, Availability="drain")
    service_tasks = [task for task in host.docker.tasks_on(node_id) if task.get("ServiceID")]
    # Docker moves a waiting task only when its restart delay is over.
    started = [task for task in service_tasks if task["DesiredState"] != "ready"]
    count = sum(task["Status"]["State"] not in _ENDED for task in started)
    noun = "task" if count == 1 else "tasks"
    return f"{count} {noun} to stop" if count else ""


def _demote(host: Host, node: dict[str, Any]) -> str:
    host.docker.update_node(node["ID"], Role="worker")
    if "ManagerStatus" in host.docker.call("GET", f"/nodes/{node['ID']}"):
        return f"{hostname(node)} to leave the Raft group"
    try:
        socket.create_connection(split_target(node["ManagerStatus"]["Addr"]), PROBE_TIMEOUT).close()
    except OSError:
        return ""
    return f"the manager on {hostname(node)} to stop"


def _unsettled_nodes(host: Host) -> str:
    """Describe the nodes that have yet to reconnect after a demotion, or return "" if none.

    Reconnecting updates a node's list of managers.
    """
    nodes = host.docker.nodes()
    names = [hostname(node) for node in nodes if node["Status"]["State"] not in {"ready", "down"}]
    return f"{', '.join(sorted(names))} to reconnect" if names else ""


def _remaining_managers(host: Host, plan: Plan) -> str:
    report = check_files(host.journal.swarm_dir, host.unlock_key, bridging.final(plan))
    names = _other_managers(_require_ready(report))
    return f"{names} to get a worker's certificate" if names else ""


def _other_managers(report: Report) -> str:
    others = [node for node in report["Nodes"] if node["ID"] != report["NodeID"]]
    return ", ".join(sorted(node["Hostname"] for node in others if node["Role"] == "manager"))
