"""Decides for how long the leader waits for a daemon that has announced its stop.

The node's tasks keep running, but its routers and tasks no longer follow the cluster. So its grace
period lasts only while nothing needs the daemon, and while *witnesses* confirm that the host is
alive. A witness is another node that sends it a liveness probe on a network that they share.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from typing import Final, TypeAlias

from manager.cluster.features import lacks
from manager.cluster.tasks import is_active, is_live
from manager.dispatcher.sessions import Sessions
from manager.store import Store, View
from swarm.features import Feature
from swarm.model import Network, Node, NodeAvailability, Task, TaskState
from swarm.presence import meaning_of
from swarm.reports.facts import HostAddress

MAX_WITNESSES: Final = 3
"""Maximum number of witnesses that are asked about one node in each round."""

MAX_HOSTS: Final = 1000
"""Maximum number of hosts in one question to a witness, which is what an agent accepts."""

ROUND_PAUSE: Final = 1.0
"""Pause between two rounds of questions, in seconds."""

AskWitness: TypeAlias = Callable[[str, Sequence[HostAddress]], Awaitable[Collection[str]]]
"""Has a node probe hosts, and returns the IDs of the nodes that have answered it."""


class GracePeriods:
    """Extends or ends the grace periods in ``sessions``, during one term of the leader."""

    def __init__(
        self, store: Store, sessions: Sessions, now: Callable[[], int], rng: random.Random
    ) -> None:
        self._store = store
        self._sessions = sessions
        self._now = now
        self._rng = rng
        self._known: dict[str, dict[str, bool]] = {}
        """For each stopped node, the tasks and nodes that it has routes to, by ID.

        The value says whether the node's balancer may send connections there.
        """

    async def run(self, ask: AskWitness) -> None:
        """Check the stopped nodes in rounds, until cancelled."""
        while True:
            await asyncio.sleep(ROUND_PAUSE)
            questions = self._questions(self._review())
            await asyncio.gather(*(self._hear(ask, *question) for question in questions.items()))

    def forget(self, node_id: str) -> None:
        """Forget what a node knew when it stopped, because it has returned or was removed."""
        self._known.pop(node_id, None)

    def _review(self) -> list[Node]:
        """End the grace periods of the nodes that are needed, and return the other stopped ones."""
        view = self._store.view
        waiting = []
        for node_id in self._sessions.stopped():
            node = view.nodes.get(node_id)
            if node is None:
                continue
            if reason := self._why_needed(view, node):
                self._sessions.end_grace(node_id, reason)
            else:
                waiting.append(node)
        return waiting

    def _why_needed(self, view: View, node: Node) -> str:
        """Return what a stopped node is failing to do, or an empty string."""
        if node.spec.availability is NodeAvailability.DRAIN:
            return "the node is drained"
        if task := next(filter(_awaits_node, view.tasks.by_node(node.id)), None):
            action = "start" if is_active(task) else "stop"
            return f"a task of {task.service_annotations.name} has to {action} there"
        neighbours = {item.id: item for item in _neighbours(view, node)}
        if node.id not in self._known:
            self._known[node.id] = {
                item.id: _is_backend(item)
                for item in neighbours.values()
                if (item.meta.created_at or 0) <= (node.meta.updated_at or 0)
            }
        known = self._known[node.id]
        if neighbours.keys() - known.keys():
            return "new clients cannot reach its tasks"
        if any(known[item_id] for item_id in known.keys() - neighbours.keys()):
            return "its tasks still connect to others that have ended"
        return ""

    def _questions(self, stopped: Sequence[Node]) -> dict[str, list[HostAddress]]:
        """Choose witnesses at random, and return the hosts that each is to probe."""
        view = self._store.view
        witnesses: dict[str, list[str]] = {}  # by network
        questions: dict[str, list[HostAddress]] = defaultdict(list)
        for node in stopped:
            choices: dict[str, HostAddress] = {}  # by witness
            for host in _addresses(view, node):
                if host.network_id not in witnesses:
                    members = view.nodes.by_network(host.network_id)
                    witnesses[host.network_id] = [it.id for it in members if _can_witness(it)]
                choices |= dict.fromkeys(self._sample(witnesses[host.network_id]), host)
            for witness in self._sample(list(choices)):
                if len(questions[witness]) < MAX_HOSTS:
                    questions[witness].append(choices[witness])
        return questions

    def _sample(self, node_ids: Sequence[str]) -> list[str]:
        return self._rng.sample(node_ids, min(len(node_ids), MAX_WITNESSES))

    async def _hear(self, ask: AskWitness, witness: str, hosts: Sequence[HostAddress]) -> None:
        answering = await ask(witness, hosts)
        for host in hosts:
            if host.node_id in answering:
                self._sessions.confirm(host.node_id, self._now())


def _awaits_node(task: Task) -> bool:
    """Return whether a service's task has yet to reach its desired state on its node."""
    if task.spec.attachment is not None or not is_live(task):
        return False
    return task.status.state < task.desired_state


def _has_endpoints(task: Task) -> bool:
    """Return whether a task or a standalone container may be using its addresses."""
    has_started = task.status.state >= TaskState.STARTING or task.spec.attachment is not None
    return has_started and is_live(task) and is_active(task)


def _is_backend(item: Task | Node) -> bool:
    return isinstance(item, Task) and item.spec.attachment is None and item.job_iteration is None


def _neighbours(view: View, node: Node) -> Iterator[Task | Node]:
    """Yield everything on other nodes that a node's services need a route to.

    On the ingress network, these are the nodes, through which clients enter.
    """
    networks: dict[str, Network] = {}
    for task in view.tasks.by_node(node.id):
        if task.spec.attachment is None and _has_endpoints(task):
            networks |= {entry.network.id: entry.network for entry in task.networks}
    for network in networks.values():
        if network.spec.ingress:
            yield from view.nodes.by_network(network.id)
        else:
            tasks = view.tasks.by_network(network.id)
            yield from (task for task in tasks if task.node_id != node.id and _has_endpoints(task))


def _addresses(view: View, node: Node) -> list[HostAddress]:
    """Return one of a node's addresses for each network on which peers have a route to it."""
    attachments = [entry for entry in node.attachments if entry.network.spec.ingress]
    for task in filter(_has_endpoints, view.tasks.by_node(node.id)):
        attachments += task.networks
    hosts: dict[str, HostAddress] = {}
    for entry in attachments:
        if entry.addresses and entry.network.id not in hosts:
            address, _, _ = entry.addresses[0].partition("/")
            host = HostAddress(node_id=node.id, network_id=entry.network.id, address=address)
            hosts[entry.network.id] = host
    return list(hosts.values())


def _can_witness(node: Node) -> bool:
    return meaning_of(node).takes_orders and not lacks(node.description, Feature.WITNESS)
