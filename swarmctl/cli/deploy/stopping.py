"""Ends the tasks of services in the reverse order of their dependencies, and waits for them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from typing import Final

import click

from swarm.client import Client
from swarm.model import Node, Task, TaskState
from swarm.presence import meaning_of
from swarmctl.cli.deploy.rollout import TRANSIENT
from swarmctl.cli.services.wait import POLL_INTERVAL
from swarmctl.deploy.dependencies import Graph, dependencies_among
from swarmctl.text import listed, printable

ABSENCE_SECONDS: Final = 15.0
"""How long a node that takes no orders is awaited. It may only be looking for a new leader."""

_BATCH: Final = 1000
"""Number of IDs that managers accept in one request."""


class Stopper:
    """Gives each service its order once the tasks of its dependents have ended.

    Only a node or its keeper can confirm a task's end. A task on an unreachable node holds up no
    other service.

    Args:
        client: the connection to the daemon.
        ids: the IDs of the services, by name.
        graph: their dependencies.
        order: stops or removes the service with an ID. It may be repeated.
        outcome: the word for a service whose tasks have ended.
    """

    def __init__(
        self,
        client: Client,
        ids: Mapping[str, Collection[str]],
        graph: Graph,
        order: Callable[[str], None],
        outcome: str,
    ) -> None:
        self._client = client
        self._ids = ids
        self._order = order
        self._outcome = outcome
        self._needs = {name: dependencies_among(graph, name, ids) for name in ids}
        self._ordered: set[str] = set()
        self._over: set[str] = set()
        self._absent_since: dict[str, float] = {}
        self._problems: dict[str, str] = {}
        self._orphans: dict[str, Task] = {}

    def run(self, timeout: float) -> list[str]:
        """Return a line for each service that may still run. ``timeout`` is in seconds, or 0."""
        deadline = time.monotonic() + (timeout or math.inf)
        while self._over != self._ids.keys():
            before = len(self._over)
            try:
                if not self._ordered:  # Orphaned tasks are deleted as soon as their service is.
                    self._read_tasks(self._ids)
                self._give_orders()
                self._observe()
            except TRANSIENT:
                if time.monotonic() >= deadline:
                    raise
            if time.monotonic() >= deadline:
                break
            if len(self._over) == before:
                time.sleep(POLL_INTERVAL)
        lines = []
        for name in sorted(self._ids):
            if name in self._problems:
                lines.append(f"{name} {self._problems[name]}")
            elif name not in self._over:
                lines.append(f"{name} was not {self._outcome} within {timeout:g}s (--wait-timeout)")
        return lines

    def _give_orders(self) -> None:
        needed = {other for name in self._ids.keys() - self._over for other in self._needs[name]}
        for name in sorted(self._ids.keys() - self._ordered - needed):
            for service_id in self._ids[name]:
                self._order(service_id)
            self._ordered.add(name)
            click.echo(printable(f"{name}: stopping"), err=True)

    def _observe(self) -> None:
        names = sorted(self._ordered - self._over)
        tasks = self._read_tasks(names)
        nodes = {node.id: node for node in self._client.nodes()} if tasks or self._orphans else {}
        absent = {node.id for node in nodes.values() if not meaning_of(node).takes_orders}
        tasks += (task for task in self._orphans.values() if task.node_id in absent)
        lost = {node.id for node in nodes.values() if self._is_lost(node)}
        for name in names:
            places = {task.node_id for task in tasks if task.service_id in self._ids[name]}
            places &= nodes.keys()
            hosts = listed(nodes[key].hostname or key for key in places)
            if not places:
                self._problems.pop(name, None)
                click.echo(printable(f"{name}: {self._outcome}"), err=True)
            elif places <= lost:
                self._problems[name] = (
                    f"may still be running on {hosts}, which cannot be reached: its tasks end when"
                    " the node returns; run 'swarm node rm' if it will not"
                )
            else:
                self._problems[name] = f"is still stopping on {hosts} (--wait-timeout)"
                continue
            self._over.add(name)

    def _read_tasks(self, names: Collection[str]) -> list[Task]:
        """Return the tasks that may run, and note those that were given up with their nodes."""
        ids = [service_id for name in names for service_id in self._ids[name]]
        tasks: list[Task] = []
        for start in range(0, len(ids), _BATCH):
            tasks += self._client.tasks(service_ids=ids[start : start + _BATCH])
        self._orphans |= {it.id: it for it in tasks if it.status.state is TaskState.ORPHANED}
        return list(filter(may_run, tasks))

    def _is_lost(self, node: Node) -> bool:
        if meaning_of(node).takes_orders:
            self._absent_since.pop(node.id, None)
            return False
        since = self._absent_since.setdefault(node.id, time.monotonic())
        return time.monotonic() - since >= ABSENCE_SECONDS


def may_run(task: Task) -> bool:
    """Return whether a task was sent to a node, which has not reported its end."""
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING
