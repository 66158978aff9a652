"""Asks the nodes about their running tasks, and about the containers that may use them."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from swarm.reports.facts import (
    ClientsQuestion,
    Question,
    ServerAddress,
    SurveyQuestion,
)
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.probes.model import (
    MALFORMED,
    Client,
    Clients,
    Server,
    Survey,
    SurveyedNode,
    SurveyedTask,
)
from swarmctl.text import natural

MAX_SERVERS: Final = 500
"""Maximum number of servers in one query, which keeps it below the managers' limit on its size."""

_NO_TASK: Final = "-"
"""A task ID that matches none, because an empty list would match all."""


def take_survey(
    nodes: Nodes,
    addresses: Mapping[str, str],
    task_ids: Mapping[str, Collection[str]] | None,
    service: str = "",
    *,
    is_passive: bool = False,
) -> Survey:
    """Query the nodes in ``addresses``, which has the address of each by its ID.

    ``task_ids`` has the tasks to examine, by node ID. With None, the nodes choose them, or take
    those of ``service``. With ``is_passive``, they make no lookups and do not test their gateways.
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
        survey = replace(survey, skips_lookups=is_passive, tests_gateway=not is_passive)
        questions[node_id] = Question(survey=survey)
    result = Survey()
    for answer in nodes.ask_each(questions):
        facts = answer.facts.survey
        if facts is None:
            result.errors[answer.node_id] = answer.error or MALFORMED
            continue
        node = SurveyedNode(
            id=answer.node_id, name=answer.node, address=addresses[answer.node_id], facts=facts
        )
        result.nodes.append(node)
        result.tasks += (SurveyedTask(node, task) for task in facts.tasks)
    return result


def find_clients(
    nodes: Nodes,
    surveyed: Sequence[SurveyedNode],
    servers: Sequence[Server],
    preferred: Collection[str] = (),
) -> Clients:
    """Ask each node for a client of each server. ``preferred`` has the IDs of earlier clients."""
    by_id = {node.id: node for node in surveyed}
    clients = Clients(
        offers={server: [] for server in servers},
        answered=set(by_id),
        is_partial=len(surveyed) != len(nodes.all),
    )
    for start in range(0, len(servers), MAX_SERVERS):
        batch = servers[start : start + MAX_SERVERS]
        question = ClientsQuestion(
            servers=tuple(map(_address_of, batch)), preferred=tuple(sorted(preferred))
        )
        for answer in nodes.ask(Question(clients=question), *by_id):
            if len(answer.facts.clients) != len(batch):
                clients.answered.discard(answer.node_id)
                clients.silent.add(answer.node)
                continue
            for server, facts in zip(batch, answer.facts.clients, strict=True):
                if facts.endpoint is not None or facts.is_refused:
                    clients.offers[server].append(Client(by_id[answer.node_id], facts))
    for server, offers in clients.offers.items():
        offers.sort(key=partial(_rank, server))
    return clients


def _address_of(server: Server) -> ServerAddress:
    return ServerAddress(
        network_id=server.endpoint.network_id,
        address=server.address,
        protocol=server.protocol,
        port=server.port,
    )


def _rank(server: Server, client: Client) -> tuple[bool, bool, int]:
    """Prefer another node and another service, but not the same node for all servers."""
    endpoint = client.facts.endpoint
    is_replica = endpoint is not None and endpoint.service == server.endpoint.service
    spread = zlib.crc32(f"{client.node.id} {server.address}".encode())
    return client.node == server.task.node, is_replica, spread
