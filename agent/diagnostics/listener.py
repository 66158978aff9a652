"""Receives questions from other nodes through a manager, and sends the answers back."""

from __future__ import annotations

import asyncio
from typing import Final

import grpc.aio
import structlog

from agent.diagnostics.answers import Answers
from agent.session.service import Session
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.errors import SwarmError
from swarm.facts import Question

MAX_QUESTIONS: Final = 32
"""Questions that are answered at the same time; others wait."""

ANSWER_TIMEOUT: Final = 10.0

log = structlog.get_logger(component="diagnostics")


class QuestionListener:
    """Listens while there is a session with a manager."""

    def __init__(self, session: Session, answers: Answers) -> None:
        self._session = session
        self._answers = answers
        self._free = asyncio.Semaphore(MAX_QUESTIONS)
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        async with self._group:
            await self._session.follow(self._listen)

    async def _listen(self, channel: grpc.aio.Channel) -> None:
        async for message in DiagnosticsStub(channel).Listen(pb.ListenRequest()):
            await self._free.acquire()
            task = self._group.create_task(self._answer(message))
            task.add_done_callback(lambda _: self._free.release())

    async def _answer(self, message: pb.ListenResponse) -> None:
        answer = pb.AnswerRequest(id=message.id)
        try:
            facts = await self._answers.answer(codec.decode(Question, message.question))
            answer.facts.CopyFrom(codec.encode(facts))
        except (SwarmError, OSError) as error:
            answer.error = str(error) or type(error).__name__
        except Exception as error:  # a bug in an answer must not end the daemon
            log.exception("question.failed")
            answer.error = f"internal error: {type(error).__name__}"
        try:
            with self._session.channel() as channel:
                await DiagnosticsStub(channel).Answer(answer, timeout=ANSWER_TIMEOUT)
        except SwarmError as error:
            log.debug("answer.lost", reason=str(error))
