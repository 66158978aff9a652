"""The agent receives questions over its connection to a manager, here a server in this process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from agent.api.leader_requests import listen
from agent.engines.host import EnginePhase
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1 import diagnostics_pb2_grpc
from swarm.contract import SERVICE_NAME_LABEL
from swarm.errors import NotFoundError
from swarm.reports.facts import Facts, NodeFacts, Question


class Manager(diagnostics_pb2_grpc.DiagnosticsServicer):
    """Sends the questions of the test to whoever listens."""

    def __init__(self) -> None:
        self.questions: asyncio.Queue[pb.ListenResponse] = asyncio.Queue()
        self.answers: asyncio.Queue[pb.AnswerRequest] = asyncio.Queue()

    async def Listen(self, _: Any, __: Any) -> AsyncIterator[pb.ListenResponse]:  # noqa: N802
        while True:
            yield await self.questions.get()

    async def Answer(self, request: Any, _: Any) -> pb.AnswerResponse:  # noqa: N802
        await self.answers.put(request)
        return pb.AnswerResponse()

    async def ask(self, **question: Any) -> pb.AnswerRequest:
        await self.questions.put(pb.ListenResponse(id="1", question=pb.Question(**question)))
        async with asyncio.timeout(10):
            return await self.answers.get()


class Answers:
    async def answer(self, question: Question) -> Facts:
        if question.node is not None:
            return Facts(node=NodeFacts(hostname="w1"))
        if question.find is not None:
            raise NotFoundError("nothing found")
        raise ZeroDivisionError

    def stop_watches(self) -> None:
        """It has none."""


class Engine:
    """An engine whose volume a running task has mounted."""

    state = SimpleNamespace(value=SimpleNamespace(phase=EnginePhase.UP))

    async def call(self, method: str, path: str, **_: Any) -> Any:
        labels = {SERVICE_NAME_LABEL: "shop_db"}
        return {
            ("GET", "/volumes"): {"Volumes": [{"Name": "data", "Driver": "local"}]},
            ("GET", "/containers/json"): [{"Names": ["/db"], "State": "running", "Labels": labels}],
        }[method, path]


@pytest.fixture
async def manager(tmp_path: Path) -> AsyncIterator[Any]:
    """A manager with an agent that listens."""
    manager, server = Manager(), grpc.aio.server()
    diagnostics_pb2_grpc.add_DiagnosticsServicer_to_server(manager, server)
    server.add_insecure_port(f"unix:{tmp_path}/m")
    await server.start()
    async with grpc.aio.insecure_channel(f"unix:{tmp_path}/m") as connection:

        @contextlib.contextmanager
        def channel() -> Iterator[grpc.aio.Channel]:
            yield connection

        session: Any = SimpleNamespace(channel=channel, follow=lambda read: read(connection))
        answers: Any = Answers()
        engine: Any = Engine()
        task = asyncio.create_task(listen(answers, engine, session))
        yield manager
        task.cancel()
        await asyncio.wait({task})
    await server.stop(None)


async def test_questions_are_answered_whatever_happens(manager: Any) -> None:
    """A bug in one answer ends neither the daemon nor the stream."""
    assert (await manager.ask(path=pb.PathQuestion())).error == "internal error: ZeroDivisionError"
    assert (await manager.ask(find=pb.FindQuestion())).error == "nothing found"
    assert (await manager.ask(node=pb.NodeQuestion())).facts.node.hostname == "w1"


async def test_a_removal_names_the_service_that_holds_a_volume(manager: Any) -> None:
    answer = await manager.ask(volume_removal={"project": "shop", "names": ["data"]})
    (kept,) = answer.facts.remaining_volumes
    assert (kept.name, kept.reason, kept.service) == ("data", "container db uses it", "shop_db")
