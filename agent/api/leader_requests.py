"""Receives the requests that the leader relays to this node, and sends back the answers.

All are diagnostic queries, except the removal of volumes, which only the leader itself can send.
"""

from __future__ import annotations

import asyncio
from typing import Final

import grpc.aio
import structlog

from agent.diagnostics.answers import Answers
from agent.engines.host import HostEngine
from agent.engines.project_volumes import remove_volumes
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.session.service import Session
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.errors import SwarmError
from swarm.reports.facts import Facts, Question

MAX_QUESTIONS: Final = 32
"""Maximum number of queries that are handled concurrently. Further queries wait."""

ANSWER_TIMEOUT: Final = 10.0

log = structlog.get_logger(component="diagnostics")


async def listen(answers: Answers, engine: HostEngine, session: Session) -> None:
    """Answer requests whenever there is a session with a manager, until cancelled."""
    await SIDE_JOBS.run(SideJob.DIAGNOSTICS, lambda: _listen(answers, engine, session))


async def _listen(answers: Answers, engine: HostEngine, session: Session) -> None:
    free = asyncio.Semaphore(MAX_QUESTIONS)

    async def read_questions(channel: grpc.aio.Channel) -> None:
        async for message in DiagnosticsStub(channel).Listen(pb.ListenRequest()):
            await free.acquire()
            task = group.create_task(_answer(answers, engine, session, message))
            task.add_done_callback(lambda _: free.release())

    try:
        async with asyncio.TaskGroup() as group:
            await session.follow(read_questions)
    finally:
        answers.stop_watches()


async def _answer(
    answers: Answers, engine: HostEngine, session: Session, message: pb.ListenResponse
) -> None:
    answer = pb.AnswerRequest(id=message.id)
    try:
        question = codec.decode(Question, message.question)
        if question.volume_removal is None:
            facts = await answers.answer(question)
        else:
            facts = Facts(remaining_volumes=await remove_volumes(engine, question.volume_removal))
        answer.facts.CopyFrom(codec.encode(facts))
    except (SwarmError, OSError) as error:
        answer.error = str(error) or type(error).__name__
    except Exception as error:  # noqa: BLE001  # The other queries go on.
        SIDE_JOBS.record(SideJob.DIAGNOSTICS, error)
        answer.error = f"internal error: {type(error).__name__}"
    try:
        with session.channel() as channel:
            await DiagnosticsStub(channel).Answer(answer, timeout=ANSWER_TIMEOUT)
    except SwarmError as error:
        log.debug("answer.lost", reason=str(error))
