"""Sends diagnostic queries to the nodes of the cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client, require_supported
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import PreconditionError, SwarmError
from swarm.model import Node
from swarm.reports.facts import ConnectionFacts, Facts, Question
from swarmctl.diagnose.validation import validate

TIMEOUT: Final = 15.0
"""Timeout for a node's answer, in seconds. Probing a blocked path takes seven seconds."""

NOTHING: Final = Facts()


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """A node's answer to a diagnostic query.

    Attributes:
        node_id: the node's ID.
        node: the node's host name.
        facts: the content of the answer, or empty if the query failed.
        error: the reason why the query failed.
        unasked: whether the node cannot be queried from here. This does not indicate a fault.
    """

    node_id: str
    node: str
    facts: Facts = NOTHING
    error: str = ""
    unasked: bool = False

    def connections(self, count: int) -> Sequence[ConnectionFacts | None]:
        """Return the ``count`` results of a ConnectQuestion, all None if the query failed."""
        results = self.facts.connections
        return results if len(results) == count else (None,) * count


class Nodes:
    """Queries all nodes through the local manager, or only this node if that is not possible.

    Attributes:
        local: the ID of this node.
        all: the nodes of the cluster, or empty if only this node can be queried.
        limit: the reason why only this node can be queried, or empty if all can.

    Raises:
        PreconditionError: this host is not part of a swarm, or its daemon is too old.
    """

    def __init__(self, client: Client) -> None:
        info = client.info()
        require_supported(info)  # An older daemon would leave out facts without an error.
        if info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE:
            raise PreconditionError(
                info.error or "this host is not part of a swarm: run 'swarm init' or 'swarm join'"
            )
        self.local = info.node_id
        self.all: list[Node] = []
        self.limit = ""
        self._client = client
        self._names = {info.node_id: info.hostname}
        self._engines: set[str] = set()
        if not info.manager:
            self.limit = "it is a worker"
            return
        try:
            self.all = client.nodes()
        except SwarmError as error:
            self.limit = str(error)
        hostnames = {
            node.id: node.description.hostname for node in self.all if node.description is not None
        }
        count = Counter(hostnames.values())
        for node_id, name in hostnames.items():
            self._names[node_id] = name if count[name] == 1 else f"{name}-{node_id[:5]}"
        self._engines = {node.id for node in self.all if _is_docker_engine(node)}

    def name(self, node_id: str) -> str:
        """Return a node's host name, with a prefix of its ID appended if the name is ambiguous.

        A node that has not registered yet is named by its ID.
        """
        return self._names.get(node_id) or node_id

    def is_docker_engine(self, node_id: str) -> bool:
        return node_id in self._engines

    def ask(self, question: Question, *node_ids: str, timeout: float = TIMEOUT) -> Iterator[Answer]:
        """Send a query, and return an iterator over the answers in the order of their arrival.

        Args:
            question: the query that every node receives.
            node_ids: the nodes to query. The default is all nodes.
            timeout: the time limit for each node, in seconds.
        """
        if self.limit:
            return self._ask_this_node(question, node_ids)
        request = pb.AskRequest(node_ids=node_ids, question=codec.encode(question), timeout=timeout)
        return self._read(self._client.diagnostics.Ask(request))

    def ask_each(self, questions: Mapping[str, Question]) -> list[Answer]:
        """Send each node its own query at the same time, and return the answers in that order."""
        calls = [self.ask(question, node_id) for node_id, question in questions.items()]
        return [answer for call in calls for answer in call]

    def _read(self, call: Any) -> Iterator[Answer]:
        for response in call:
            yield self._answer(response.node_id, response.facts, response.error)

    def _ask_this_node(self, question: Question, node_ids: tuple[str, ...]) -> Iterator[Answer]:
        for node_id in node_ids or (self.local,):
            if node_id != self.local:
                yield Answer(
                    node_id=node_id, node=self.name(node_id), error=self.limit, unasked=True
                )
                continue
            try:
                message = self._client.local.Diagnose(codec.encode(question), timeout=TIMEOUT)
            except SwarmError as error:
                yield self._answer(node_id, pb.Facts(), str(error))
            else:
                yield self._answer(node_id, message, "")

    def _answer(self, node_id: str, message: pb.Facts, error: str) -> Answer:
        try:
            facts = validate(codec.decode(Facts, message))
        except SwarmError as failure:
            facts, error = NOTHING, str(failure)
        unasked = node_id in self._engines
        return Answer(
            node_id=node_id, node=self.name(node_id), facts=facts, error=error, unasked=unasked
        )


def _is_docker_engine(node: Node) -> bool:
    engine = node.description.engine if node.description is not None else None
    return engine is not None and AGENT_VERSION_LABEL not in engine.labels
