"""Receives diagnostic queries from other nodes through a manager, and sends back the answers."""

from __future__ import annotations

import asyncio
from typing import Final

import grpc.aio
import structlog

from agent.diagnostics.answers import Answers
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.session.service import Session
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.errors import SwarmError
from swarm.reports.facts import Question

MAX_QUESTIONS: Final = 32
"""Maximum number of queries that are handled concurrently. Further queries wait."""

ANSWER_TIMEOUT: Final = 10.0

log = structlog.get_logger(component="diagnostics")


async def listen(answers: Answers, session: Session) -> None:
    """Answer diagnostic queries whenever there is a session with a manager, until cancelled."""
    await SIDE_JOBS.run(SideJob.DIAGNOSTICS, lambda: _listen(answers, session))


async def _listen(answers: Answers, session: Session) -> None:
    free = asyncio.Semaphore(MAX_QUESTIONS)

    async def read_questions(channel: grpc.aio.Channel) -> None:
        async for message in DiagnosticsStub(channel).Listen(pb.ListenRequest()):
            await free.acquire()
            task = group.create_task(_answer(answers, session, message))
            task.add_done_callback(lambda _: free.release())

    try:
        async with asyncio.TaskGroup() as group:
            await session.follow(read_questions)
    finally:
        answers.stop_watches()


async def _answer(answers: Answers, session: Session, message: pb.ListenResponse) -> None:
    answer = pb.AnswerRequest(id=message.id)
    try:
        facts = await answers.answer_leader(codec.decode(Question, message.question))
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
