"""Questions to agents, passed on by a running manager."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from structlog.testing import capture_logs

from manager.rpc import diagnostics
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.api.overswarm.v1.projects_pb2 import RemoveVolumesRequest
from swarm.api.overswarm.v1.projects_pb2_grpc import ProjectsStub
from swarm.reports.volumes import MAX_REMOVED

QUESTION = pb.Question(find=pb.FindQuestion(references=["web"]))


@contextlib.asynccontextmanager
async def agent(swarm: Any) -> AsyncIterator[Any]:
    """A worker that has a session."""
    node = await swarm.worker(ours=True)
    session = await node.register()
    yield node
    await session.close()


async def answer_one(node: Any) -> None:
    """Answer the next question with the name of the node."""
    stub = DiagnosticsStub(node.conn)
    call = stub.Listen(pb.ListenRequest())
    async for message in call:
        facts = pb.Facts(node=pb.NodeFacts(hostname=message.question.find.references[0]))
        await stub.Answer(pb.AnswerRequest(id=message.id, facts=facts))
        break
    call.cancel()


async def ask(swarm: Any, **request: Any) -> dict[str, Any]:
    stub = DiagnosticsStub(swarm.local)
    call = stub.Ask(pb.AskRequest(question=QUESTION, timeout=5, **request))
    return {each.node_id: each async for each in call}


async def test_answers_come_from_the_nodes(swarm: Any) -> None:
    """Also from an agent that listens only after the question.

    The manager itself has no agent here.
    """
    async with agent(swarm) as node:
        asked = asyncio.create_task(ask(swarm, node_ids=[node.node_id, "unknown"]))
        await answer_one(node)
        answers = await asked
    assert answers[node.node_id].facts.node.hostname == "web"
    assert answers["unknown"].error == "there is no such node"


async def test_silent_agents_do_not_hold_up_the_others(
    swarm: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "CONNECT_TIMEOUT", 0.1)
    async with agent(swarm) as node:
        answers = await ask(swarm, node_ids=[node.node_id])
    assert answers[node.node_id].error == diagnostics.SILENT


async def test_workers_may_not_ask(swarm: Any, code_of: Callable[..., Any]) -> None:
    async with agent(swarm) as node:
        call = DiagnosticsStub(node.conn).Ask(pb.AskRequest(question=QUESTION, timeout=1))
        assert (await code_of(call.read()))[0] == "PERMISSION_DENIED"


async def test_a_node_answers_only_for_itself(swarm: Any) -> None:
    """An answer to a question that another node was asked is ignored."""
    async with agent(swarm) as one, agent(swarm) as other:
        asked = asyncio.create_task(ask(swarm, node_ids=[one.node_id]))
        listening = DiagnosticsStub(one.conn).Listen(pb.ListenRequest())
        message = await listening.read()
        forged = pb.AnswerRequest(id=message.id, error="forged")
        await DiagnosticsStub(other.conn).Answer(forged)
        await DiagnosticsStub(one.conn).Answer(pb.AnswerRequest(id=message.id, error="true"))
        answers = await asked
        listening.cancel()
    assert answers[one.node_id].error == "true"


async def test_volumes_are_removed_only_by_an_audited_request(
    swarm: Any, code_of: Callable[..., Any]
) -> None:
    removal = {"project": "shop", "names": ["data"]}
    projects = ProjectsStub(swarm.local)
    async with agent(swarm) as node:
        request = pb.AskRequest(question={"volume_removal": removal}, timeout=1)
        refused = DiagnosticsStub(swarm.local).Ask(request)
        assert (await code_of(refused.read()))[0] == "INVALID_ARGUMENT"
        many = removal | {"names": ["data"] * (MAX_REMOVED + 1)}
        call = projects.RemoveVolumes(RemoveVolumesRequest(node_id=node.node_id, removal=many))
        assert (await code_of(call))[0] == "INVALID_ARGUMENT"

        with capture_logs() as lines:
            call = projects.RemoveVolumes(
                RemoveVolumesRequest(node_id=node.node_id, removal=removal)
            )
            listening = DiagnosticsStub(node.conn).Listen(pb.ListenRequest())
            message = await listening.read()
        facts = pb.Facts(remaining_volumes=[{"name": "data", "reason": "in use"}])
        await DiagnosticsStub(node.conn).Answer(pb.AnswerRequest(id=message.id, facts=facts))
        assert [volume.reason for volume in (await call).remaining] == ["in use"]
        listening.cancel()
    assert list(message.question.volume_removal.names) == ["data"]
    ((change,),) = [line["changes"] for line in lines if line["event"] == "audit"]
    assert change.startswith("remove volume data of shop on ")
