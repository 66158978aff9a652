"""Receives questions from other nodes through a manager, and sends the answers back."""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from agent.diagnostics.answers import Answers
from agent.member.member import Member
from agent.member.running import RunningMember
from agent.session.service import Session, raise_if_cancelled
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.errors import SwarmError, UnimplementedError
from swarm.facts import Question

MAX_QUESTIONS: Final = 32
"""Questions that are answered at the same time; others wait."""

PAUSE: Final = 1.0
"""Seconds before the next attempt, and between two looks for a new session."""

ANSWER_TIMEOUT: Final = 10.0

log = structlog.get_logger(component="diagnostics")


class QuestionListener:
    """Listens while this node has a session with a manager."""

    def __init__(self, member: Member, answers: Answers) -> None:
        self._member = member
        self._answers = answers
        self._free = asyncio.Semaphore(MAX_QUESTIONS)

    async def run(self) -> None:
        """Listen anew with every session: a former leader would go on waiting for questions."""
        async with asyncio.TaskGroup() as group:
            listening: asyncio.Task[None] | None = None
            current: tuple[RunningMember | None, int] = None, 0
            while True:
                running = self._member.running
                found = running, 0 if running is None else running.sessions
                if found != current:
                    current = found
                    if listening is not None:
                        listening.cancel()
                    if running is not None and running.sessions:
                        listening = group.create_task(self._listen(running.session, group))
                await asyncio.sleep(PAUSE)

    async def _listen(self, session: Session, group: asyncio.TaskGroup) -> None:
        """Receive questions until cancelled."""
        while True:
            try:
                with session.channel() as channel:
                    async for message in DiagnosticsStub(channel).Listen(pb.ListenRequest()):
                        await self._free.acquire()
                        task = group.create_task(self._answer(session, message))
                        task.add_done_callback(lambda _: self._free.release())
            except UnimplementedError:
                return  # the managers are Docker engines
            except SwarmError as error:
                log.debug("questions.interrupted", reason=str(error))
            except asyncio.CancelledError:  # also if the session's connection is closed
                raise_if_cancelled()
            except Exception:  # a bug here must not end the daemon
                log.exception("questions.failed")
            await asyncio.sleep(PAUSE)

    async def _answer(self, session: Session, message: pb.ListenResponse) -> None:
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
            with session.channel() as channel:
                await DiagnosticsStub(channel).Answer(answer, timeout=ANSWER_TIMEOUT)
        except SwarmError as error:
            log.debug("answer.lost", reason=str(error))
        except asyncio.CancelledError:
            raise_if_cancelled()
