"""Relays network diagnostic queries to the nodes' agents and returns their answers."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import (
    AsyncGenerator,
    Callable,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import aclosing
from typing import Final, NamedTuple

from manager.cluster.nodes import runs_own_agent
from manager.rpc.access import Caller
from manager.rpc.requests import MAX_ID, StoreClient, required_field
from manager.store import View
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.errors import InvalidArgumentError
from swarm.presence import meaning_of
from swarm.reports.stalls import Part

MAX_TIMEOUT: Final = 60.0
CONNECT_TIMEOUT: Final = 3.0
"""Seconds to wait for an agent to reconnect, for example after a leader change."""

MAX_UNREAD: Final = 64
"""Maximum number of diagnostic queries queued for one agent."""

MAX_QUESTION: Final = 64 * 1024
"""Maximum size of a diagnostic query, in bytes."""

MAX_ERROR: Final = 1000
"""Maximum length of an agent's error message, in characters."""

SILENT: Final = "its agent does not answer"


class _PendingQuery(NamedTuple):
    """A diagnostic query that an agent has not answered yet."""

    message: pb.ListenResponse
    answer: asyncio.Future[pb.AskResponse]


class Diagnostics:
    """Relays diagnostic queries to agents, on the leader (``overswarm.v1.Diagnostics``)."""

    def __init__(self, client: StoreClient, stalled: Callable[[], Mapping[Part, float]]) -> None:
        self._stalled = stalled
        self._client = client
        self._agents: dict[str, asyncio.Queue[pb.ListenResponse]] = {}  # by node
        self._waiting: dict[tuple[str, str], _PendingQuery] = {}  # by node ID and query ID

    async def Listen(
        self, request: pb.ListenRequest, caller: Caller
    ) -> AsyncGenerator[pb.ListenResponse]:
        node_id = caller.node_id
        unread = [query.message for (node, _), query in self._waiting.items() if node == node_id]
        # An agent that connects again replaces its old stream, which may be dead.
        queue = self._agents[node_id] = asyncio.Queue(MAX_UNREAD)
        try:
            for message in unread:
                yield message
            while True:
                yield await queue.get()
        finally:
            if self._agents.get(node_id) is queue:
                del self._agents[node_id]

    async def Answer(self, request: pb.AnswerRequest, caller: Caller) -> pb.AnswerResponse:
        """Accept a node's answer to a diagnostic query. Late answers are ignored."""
        waiting = self._waiting.get((caller.node_id, request.id))
        if waiting is not None and not waiting.answer.done():
            answer = pb.AskResponse(node_id=caller.node_id, error=request.error[:MAX_ERROR])
            if not request.error:
                answer.facts.CopyFrom(request.facts)
            waiting.answer.set_result(answer)
        return pb.AnswerResponse()

    async def ListStalls(self, request: pb.StallsQuestion, caller: Caller) -> pb.Facts:
        stalls = sorted(self._stalled().items())
        return pb.Facts(stalls=[pb.Stall(part=part, seconds=seconds) for part, seconds in stalls])

    async def Ask(self, request: pb.AskRequest, caller: Caller) -> AsyncGenerator[pb.AskResponse]:
        if request.question.HasField("volume_removal"):
            raise InvalidArgumentError("a question cannot remove volumes: call RemoveVolumes")
        async with aclosing(self.relay(request)) as answers:
            async for answer in answers:
                yield answer

    async def relay(self, request: pb.AskRequest) -> AsyncGenerator[pb.AskResponse]:
        """Send a query to nodes, and yield one answer for each."""
        question = required_field(request, "question")
        if question.ByteSize() > MAX_QUESTION:
            raise InvalidArgumentError(f"the question is larger than {MAX_QUESTION} bytes")
        if not 0 < request.timeout <= MAX_TIMEOUT:
            raise InvalidArgumentError(
                f"the timeout must be more than 0 and at most {MAX_TIMEOUT:.0f} s"
            )
        view = await self._client.read()
        node_ids = set(request.node_ids) or {node.id for node in view.nodes.all()}
        for node_id, error in _not_answering(view, node_ids):
            node_ids.discard(node_id)
            yield pb.AskResponse(node_id=node_id, error=error)
        message = pb.ListenResponse(id=secrets.token_hex(16), question=question)
        try:
            pending = {self._send(node_id, message): node_id for node_id in node_ids}
            answers = self._receive(pending, request.timeout)
            async with aclosing(answers):
                async for answer in answers:
                    yield answer
        finally:
            for node_id in node_ids:
                self._waiting.pop((node_id, message.id), None)

    def _send(self, node_id: str, message: pb.ListenResponse) -> asyncio.Future[pb.AskResponse]:
        """Queue a query for a node's agent and return a future for the answer.

        A disconnected agent receives the query when it reconnects.
        """
        answer = asyncio.get_running_loop().create_future()
        self._waiting[node_id, message.id] = _PendingQuery(message, answer)
        if node_id in self._agents:
            try:
                self._agents[node_id].put_nowait(message)
            except asyncio.QueueFull:
                answer.set_result(pb.AskResponse(node_id=node_id, error="its agent is too busy"))
        return answer

    async def _receive(
        self, pending: dict[asyncio.Future[pb.AskResponse], str], seconds: float
    ) -> AsyncGenerator[pb.AskResponse]:
        """Yield the agents' answers as they arrive. Disconnected agents get a shorter timeout."""
        now = asyncio.get_running_loop().time
        start = now()
        while pending:
            has_absent_agent = any(node not in self._agents for node in pending.values())
            limit = min(CONNECT_TIMEOUT, seconds) if has_absent_agent else seconds
            done, _ = await asyncio.wait(
                pending,
                timeout=max(start + limit - now(), 0),
                return_when=asyncio.FIRST_COMPLETED,
            )
            for answer in done:
                del pending[answer]
                yield answer.result()
            if not done:
                silent = []
                for answer, node_id in pending.items():
                    if not has_absent_agent or node_id not in self._agents:
                        silent.append((answer, node_id))
                for answer, node_id in silent:
                    del pending[answer]
                    yield pb.AskResponse(node_id=node_id, error=SILENT)


def _not_answering(view: View, node_ids: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the ID of each node that cannot be queried, with the reason."""
    for node_id in sorted(node_ids):
        node = view.nodes.get(node_id)
        if node is None:
            yield node_id[:MAX_ID], "there is no such node"
        elif not meaning_of(node).runs_tasks:
            yield node_id, SILENT
        elif not runs_own_agent(node.description):
            yield node_id, "it runs a Docker engine, which cannot be queried"
