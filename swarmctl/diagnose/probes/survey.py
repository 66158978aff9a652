"""Asks the nodes about their running tasks, and about the containers that may use them."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from swarm.reports.facts import (
    ClientsQuestion,
    Question,
    ServerAddress,
    SurveyQuestion,
)
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.probes.model import Client, Server, SurveyedNode, SurveyedTask
from swarmctl.text import natural

MAX_SERVERS: Final = 500
"""Maximum number of servers in one query, which keeps it below the managers' limit on its size."""

_NO_TASK: Final = "-"
"""A task ID that matches none, because an empty list would match all."""


@dataclass(slots=True)
class Survey:
    """The nodes that have answered with their tasks, and the others' errors by node ID."""

    nodes: list[SurveyedNode] = field(default_factory=list)
    tasks: list[SurveyedTask] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)


def take_survey(
    nodes: Nodes,
    addresses: Mapping[str, str],
    task_ids: Mapping[str, Collection[str]] | None,
    service: str = "",
) -> Survey:
    """Query the nodes in ``addresses``, which has the address of each by its ID.

    ``task_ids`` has the tasks to examine, by node ID. With None, the nodes choose them, or take
    those of ``service``.
    """
    order = sorted(addresses, key=lambda node_id: natural(nodes.name(node_id)))
    questions = {}
    for position, node_id in enumerate(order):
        following = addresses[order[(position + 1) % len(order)]]
        is_usable = len(order) > 1 and ":" not in following
        wanted = () if task_ids is None else tuple(task_ids.get(node_id) or (_NO_TASK,))
        survey = SurveyQuestion(
            task_ids=wanted, service=service, node_addresses=(following,) if is_usable else ()
        )
        questions[node_id] = Question(survey=survey)
    result = Survey()
    for answer in nodes.ask_each(questions):
        facts = answer.facts.survey
        if facts is None:
            result.errors[answer.node_id] = answer.why_unanswered or "its answer is malformed"
            continue
        node = SurveyedNode(
            id=answer.node_id, name=answer.node, address=addresses[answer.node_id], facts=facts
        )
        result.nodes.append(node)
        result.tasks += (SurveyedTask(node, task) for task in facts.tasks)
    return result


def find_clients(
    nodes: Nodes, surveyed: Sequence[SurveyedNode], servers: Sequence[Server]
) -> tuple[dict[Server, Client], set[Server]]:
    """Choose a client for each server, on another node if possible.

    Also return the servers for which a policy has refused a container.
    """
    by_id = {node.id: node for node in surveyed}
    candidates: dict[Server, list[Client]] = defaultdict(list)
    refused = set()
    for start in range(0, len(servers), MAX_SERVERS):
        batch = servers[start : start + MAX_SERVERS]
        question = ClientsQuestion(servers=tuple(map(_address_of, batch)))
        for answer in nodes.ask(Question(clients=question), *by_id):
            for server, facts in zip(batch, answer.facts.clients, strict=False):
                if facts.endpoint is not None:
                    candidates[server].append(Client(by_id[answer.node_id], facts))
                elif facts.is_refused:
                    refused.add(server)
    return {server: _choose(server, found) for server, found in candidates.items()}, refused


def _address_of(server: Server) -> ServerAddress:
    return ServerAddress(
        network_id=server.endpoint.network_id,
        address=server.address,
        protocol=server.protocol,
        port=server.port,
    )


def _choose(server: Server, clients: Sequence[Client]) -> Client:
    """Return the same client each time, but not the same node for all servers."""

    def rank(client: Client) -> tuple[bool, bool, int]:
        is_replica = (
            client.facts.endpoint and client.facts.endpoint.service == server.endpoint.service
        )
        spread = zlib.crc32(f"{client.node.id} {server.address}".encode())
        return client.node == server.task.node, bool(is_replica), spread

    return min(clients, key=rank)
