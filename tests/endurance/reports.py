"""Checks that the cluster's reports match both reality and the desired state.

Each check yields the problems that it finds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime

from support.lab import announced

from endurance.diagnosis import ask_doctor
from endurance.snapshot import Snapshot, environment_of
from endurance.testbed import Testbed
from endurance.workload import DATABASE, PROXY, probe
from swarm.errors import InvalidArgumentError


def nodes(bed: Testbed, now: Snapshot) -> Iterator[str]:
    for host, node in now.nodes.items():
        is_lost = host not in now.hosts and now.outage.whole
        if node["Status"]["State"] != ("down" if is_lost else "ready"):
            yield f"{host} is {node['Status']['State']}: {node['Status'].get('Message', '')}"
        if is_lost:
            continue
        running = bed.processes(host)
        if "agent" not in running:
            yield f"the agent of {host} has exited"
        is_manager = host in now.managers
        status = (node.get("ManagerStatus") or {}).get("Reachability")
        if status != ("reachable" if is_manager else None) or ("manager" in running) != is_manager:
            yield (
                f"{host} is a {node['Spec']['Role']} with the manager status {status}, "
                f"and runs {sorted(running)}"
            )
    if now.swarm["RootRotationInProgress"] and not now.outage:
        yield "the rotation of the root certificate has not ended"


def services(bed: Testbed, now: Snapshot) -> Iterator[str]:
    for name, service in now.services.items():
        mode, running = service["Spec"]["Mode"], now.running(name)
        eligible = [host for host in now.active if name != PROXY or host in now.managers]
        kept = [task for task in running if task.host not in now.hosts]  # without their engine
        eligible += [task.host for task in kept]
        wanted = mode["Replicated"]["Replicas"] if "Replicated" in mode else len(eligible)
        waiting = _waiting_for_data(now, name)
        if len(running) != wanted - waiting:
            others = [
                f"{task} is {task.state} {task.error}".strip()
                for task in now.tasks
                if task.service == name and task.state != "running"
            ]
            yield f"{name} runs {len(running)} of {wanted} tasks; {others}"
        if len({task.slot for task in running}) < len(running):
            yield f"{name} uses a slot twice: {', '.join(map(str, running))}"
        update = (service.get("UpdateStatus") or {}).get("State", "completed")
        if not update.endswith("completed") and not (waiting or kept):
            yield f"the update of {name} is in the state {update}"
        slots = {task.id: str(task.slot) for task in running}
        for container in now.backends(name):
            expected = {
                variable.replace("{{.Task.Slot}}", slots[container.task])
                for variable in environment_of(service["Spec"])
            }
            lacking = expected - set(container.environment)
            if lacking and not (waiting or kept):
                yield f"{container} lacks {lacking} of its service, whose update is {update}"


def _waiting_for_data(now: Snapshot, service: str) -> int:
    """Count the sticky slots that wait for a host that cannot run tasks.

    They also hold up an update.
    """
    reasons = tuple(f"waiting for node {host}," for host in now.nodes if host not in now.active)
    waiting = {
        task.slot
        for task in now.tasks
        if task.service == service and task.state == "pending" and task.error.startswith(reasons)
    }
    return len(waiting - {task.slot for task in now.running(service)})


class Homes:
    """Once a task of a sticky slot has run on a host, no later one is assigned to another."""

    def __init__(self) -> None:
        self._homes: dict[tuple[str, int], tuple[str, set[str]]] = {}
        """By service id and slot: the host, and the tasks that existed when it was first seen."""

    def moves(self, now: Snapshot) -> Iterator[str]:
        for task in now.tasks:
            if not task.host or task.service not in now.sticky:
                continue
            slot = now.services[task.service]["ID"], task.slot
            if slot in self._homes:
                home, earlier = self._homes[slot]
                if task.host != home and task.id not in earlier:
                    yield f"{task} is sticky, and its home is {home}"
            elif task.state == task.desired == "running":
                self._homes[slot] = task.host, {other.id for other in now.tasks}


def jobs(bed: Testbed, now: Snapshot) -> Iterator[str]:
    if _waiting_for_data(now, DATABASE):  # there is nothing to back up
        return
    for name, job in now.jobs.items():
        status = job["JobStatus"]
        is_overdue = datetime.fromisoformat(status["NextExecution"]) < datetime.now(UTC)
        if is_overdue or status.get("LastResult") != "completed":
            yield f"the scheduled job {name} has the status {status}"


def tasks(bed: Testbed, now: Snapshot) -> Iterator[str]:
    containers = {each.task: each for each in now.running_containers()}
    for task in now.running():
        container = containers.get(task.id)
        is_drained = now.nodes[task.host]["Spec"]["Availability"] != "active"
        if task.host not in now.hosts and now.can_move(task):
            yield f"{task} has not moved, although its engine cannot be reached"
        elif not container or container.host != task.host:
            yield f"{task} is shown as running, but no container runs"
        elif task.desired != "running" or is_drained:
            yield f"{task} still runs; its desired state is {task.desired}"
        elif not container.addresses.items() <= task.addresses.items():
            yield f"{task} is shown with {task.addresses}, but has {container.addresses}"
    for task in now.tasks:
        if task.service not in now.services and task.host in now.hosts:
            yield f"{task} is {task.state}, although its service was removed"


def containers(bed: Testbed, now: Snapshot) -> Iterator[str]:
    states = {task.id: task.state for task in now.tasks}
    for container in now.containers:
        if container.task and container.task not in states:
            yield f"{container} is {container.status}, but its task does not exist"
        elif container.task and container.process and states[container.task] != "running":
            yield f"{container} runs, but its task is {states[container.task]}"
    for host in now.active:
        container = now.container(probe(host))
        if container and not container.process:
            yield f"{container} must always restart, but is {container.status}"


def addresses(bed: Testbed, now: Snapshot) -> Iterator[str]:
    owners = defaultdict(list)
    standalone = [each for each in now.running_containers() if not each.task]
    for owner in (*now.running(), *standalone):
        for address in owner.addresses.values():
            owners[address].append(str(owner))
    for name in now.services:
        for address in now.virtual_addresses(name).values():
            owners[address].append(f"the service {name}")
    for address, names in owners.items():
        if len(names) > 1:
            yield f"{address} belongs to {' and '.join(names)}"


def backends(bed: Testbed, now: Snapshot) -> Iterator[str]:
    """Every backend and DNS name of a service is a running container, in every node's tables."""
    running = {each.name for each in now.running_containers()}
    # What runs on a lost host is not known.
    running |= {each.name for each in now.outage.containers} if now.outage else set()
    for host in now.hosts:
        try:
            table = announced.table(bed.lab, host)
        except InvalidArgumentError:  # A checkout before 0.8 does not know the query.
            return
        for entry in table:
            if entry.service not in now.jobs and entry.name not in running:
                yield f"{host} knows {entry.name} at {entry.address}, which does not run"


def doctor(bed: Testbed, now: Snapshot) -> Iterator[str]:
    """``swarm doctor`` names the host of an outage, and finds nothing otherwise."""
    checks = ask_doctor(bed, now.manager)
    failures = [each["Text"] for each in checks if each["Status"] == "failed"]
    if not now.outage:
        yield from (f"swarm doctor says: {text}" for text in failures)
    elif not any(now.outage.host in text for text in failures):
        yield f"swarm doctor does not report the outage of {now.outage.host}"


def untouched_tasks(
    before: Snapshot, after: Snapshot, touched: set[str], cut_off: set[str]
) -> Iterator[str]:
    """Tasks keep running unless their service or their host is one of ``touched``.

    Hosts that are ``cut_off`` from the managers keep the tasks that cannot move.
    """
    tasks = {task.id: task for task in after.tasks}
    for task in before.running():
        if task.host in cut_off and before.can_move(task):
            continue
        if touched.isdisjoint((task.service, task.host)):
            later = tasks.get(task.id)
            if not later or later.state != "running":
                state = f"{later.state} {later.error}".strip() if later else "gone"
                yield f"nothing has touched {task}, but it is {state}"


CHECKS = (nodes, services, jobs, tasks, containers, addresses, backends)
