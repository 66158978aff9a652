"""Connects a client of ``swarm service exec`` or ``run`` with the agent that runs its command."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterator
from typing import Any, Final, Generic, TypeVar

from manager.cluster import one_off
from manager.cluster.features import lacks
from manager.cluster.task_lookup import running_task
from manager.rpc import audit
from manager.rpc.access import Caller
from manager.rpc.one_off import OneOffJobs
from manager.rpc.requests import StoreClient
from manager.store import View
from swarm.api.overswarm.v1 import exec_pb2 as pb
from swarm.api.overswarm.v1.local_pb2 import StreamOpen, StreamRequest, StreamResponse
from swarm.docker.task_templates import task_name
from swarm.errors import (
    ExhaustedError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
    UnavailableError,
)
from swarm.features import Feature
from swarm.model import Task
from swarm.presence import meaning_of

MAX_COMMANDS: Final = 32
"""Maximum number of concurrent exec commands on one node.

Each uses one of the node's :data:`manager.rpc.quota.STREAMS`.
"""

MAX_OPEN: Final = 256 * 1024
"""Maximum size of a command with its arguments and environment, in bytes."""

MAX_TEXT: Final = 1000
"""Length at which program names, user names and agents' errors are truncated in messages."""

BUFFERED: Final = 4
"""Number of messages buffered in each direction before the sender blocks."""

CONNECT_TIMEOUT: Final = 20.0
"""Seconds to wait for an agent to accept a command.

After a leader change, the agent must first open a new session.
"""

CLOSE_TIMEOUT: Final = 5.0
"""Seconds to wait for the client to close an exec call.

If the server closes it first, a client that is still writing gets a gRPC error.
"""

CHECK_INTERVAL: Final = 1.0

T = TypeVar("T")


class _Pipe(Generic[T]):
    """A bounded queue that can be closed."""

    def __init__(self) -> None:
        self._messages: asyncio.Queue[T | None] = asyncio.Queue()
        self._room = asyncio.Semaphore(BUFFERED)
        self._is_closed = False

    async def put(self, message: T) -> None:
        if not self._is_closed:
            await self._room.acquire()
            self._messages.put_nowait(message)

    def close(self) -> None:
        self._is_closed = True
        self._messages.put_nowait(None)
        self._room.release()

    async def get(self) -> T | None:
        """Return the next message, or None once the pipe is closed and empty."""
        message = await self._messages.get()
        self._room.release()
        return message


class _Command:
    """The state of one exec command. ``result`` is the final message sent to the client."""

    def __init__(self, opened: StreamOpen, hostname: str) -> None:
        self.id = secrets.token_hex(16)
        self.opened = opened
        self.hostname = hostname
        self.is_accepted = False
        self.input: _Pipe[StreamRequest] = _Pipe()
        self.output: _Pipe[StreamResponse] = _Pipe()
        self.result = StreamResponse()

    def end(self, result: StreamResponse) -> None:
        """Record the command's result and close its input and output. Later calls are ignored."""
        if not self.result.WhichOneof("kind"):
            self.result = result
            self.input.close()
            self.output.close()

    def fail(self, reason: str) -> None:
        self.end(StreamResponse(error=reason[:MAX_TEXT]))


class Exec:
    """Relays exec commands between clients and agents, on the leader (``overswarm.v1.Exec``)."""

    def __init__(self, client: StoreClient, one_off_jobs: OneOffJobs) -> None:
        self._client = client
        self._one_off_jobs = one_off_jobs
        self._agents: dict[str, asyncio.Event] = {}  # by node; set when it has a new command
        self._commands: dict[str, dict[str, _Command]] = {}  # by node and id

    async def Run(
        self, requests: AsyncIterator[StreamRequest], caller: Caller
    ) -> AsyncGenerator[StreamResponse]:
        first = await anext(requests, StreamRequest())
        opened = _checked(first.open)
        if not opened.argv or not opened.argv[0]:
            raise InvalidArgumentError("no command given")
        if opened.HasField("entrypoint"):
            raise InvalidArgumentError("only a one-off task can have another entrypoint")
        opened.starts_task = False
        task = running_task(await self._client.read(), opened.container)
        command = self._command_for(task, opened)
        with _running(_copy_input(requests, command)) as copying:
            with self._relaying(task, command, caller):
                while (message := await command.output.get()) is not None:
                    yield message
            yield command.result
            await asyncio.wait([copying], timeout=CLOSE_TIMEOUT)

    async def RunOneOff(
        self, requests: AsyncIterator[StreamRequest], caller: Caller
    ) -> AsyncGenerator[StreamResponse]:
        first = await anext(requests, StreamRequest())
        opened = _checked(first.open)
        opened.starts_task = True
        replica = one_off.find_replica(await self._client.read(), opened.container)
        replica = await self._one_off_jobs.locate(replica, caller)
        writers = await self._one_off_jobs.remaining_writers(replica)
        has_command = bool(opened.argv or opened.entrypoint.words)
        for warning in one_off.judge_writers(replica, writers, has_command=has_command):
            yield StreamResponse(warning=warning)
        with contextlib.ExitStack() as until_the_end:
            async with self._one_off_jobs.task_like(replica, caller) as task:
                command = self._command_for(task, opened)
                copying = until_the_end.enter_context(_running(_copy_input(requests, command)))
                with self._relaying(task, command, caller):
                    while (message := await command.output.get()) is not None:
                        yield message
            yield command.result
            await asyncio.wait([copying], timeout=CLOSE_TIMEOUT)

    def _command_for(self, task: Task, opened: StreamOpen) -> _Command:
        opened.container = task.id
        return _Command(opened, _require_exec_host(self._client.store.view, task))

    @contextlib.contextmanager
    def _relaying(self, task: Task, command: _Command, caller: Caller) -> Iterator[None]:
        """Have a task's node run a command, and watch both ends, for the duration of the block."""
        with (
            self._offered(task.node_id, command),
            self._audited(task, command, caller),
            _running(self._watch(task.node_id, command, caller)),
        ):
            yield

    async def Listen(
        self, request: pb.ListenExecRequest, caller: Caller
    ) -> AsyncGenerator[pb.ListenExecResponse]:
        node_id = caller.node_id
        # An agent that connects again replaces its old stream, which may be dead.
        changed = self._agents[node_id] = asyncio.Event()
        sent: set[str] = set()
        try:
            while True:
                changed.clear()
                commands = dict(self._commands.get(node_id, {}))
                for key, command in commands.items():
                    if key not in sent and not command.is_accepted:
                        yield pb.ListenExecResponse(id=key)
                sent = set(commands)
                await changed.wait()
        finally:
            if self._agents.get(node_id) is changed:
                del self._agents[node_id]

    async def Serve(
        self, requests: AsyncIterator[pb.ServeExecRequest], caller: Caller
    ) -> AsyncGenerator[StreamRequest]:
        """Relay a command's input and output for the agent that runs it.

        The agent starts the command only after the first response, so it runs at most once.
        """
        first = await anext(requests, pb.ServeExecRequest())
        command = self._commands.get(caller.node_id, {}).get(first.id)
        if command is None or command.is_accepted or command.result.WhichOneof("kind"):
            raise NotFoundError("no client is waiting for this command")
        command.is_accepted = True
        try:
            with _running(_copy_output(requests, command)):
                yield StreamRequest(open=command.opened)
                while (message := await command.input.get()) is not None:
                    yield message
        finally:
            command.fail(_lost(command))

    @contextlib.contextmanager
    def _offered(self, node_id: str, command: _Command) -> Iterator[None]:
        """Offer a command to a node's agent for the duration of the context."""
        commands = self._commands.setdefault(node_id, {})
        if len(commands) >= MAX_COMMANDS:
            raise ExhaustedError(
                f"node {command.hostname} already runs {MAX_COMMANDS} commands: "
                "wait until one has ended"
            )
        commands[command.id] = command
        if node_id in self._agents:
            self._agents[node_id].set()
        try:
            yield
        finally:
            del commands[command.id]
            if not commands:
                del self._commands[node_id]

    @contextlib.contextmanager
    def _audited(self, task: Task, command: _Command, caller: Caller) -> Iterator[None]:
        """Record a command's start and end in the audit log.

        Arguments and environment variables are omitted because they may be secret.
        """
        opened = command.opened
        store = self._client.store
        where = f"in task {task_name(task)} on {command.hostname}"
        invocation = (*opened.entrypoint.words, *opened.argv, "the service's command")[0][:MAX_TEXT]
        if opened.user:
            invocation += f" as {opened.user[:MAX_TEXT]}"
        what = f"{'run' if opened.starts_task else 'exec'} {invocation} {where}"
        audit.record(caller, [what], store.view)
        try:
            yield
        finally:
            command.fail("the client disconnected")
            result = command.result.error or f"exit code {command.result.exit_code}"
            audit.record(caller, [f"end of {what}: {result}"], store.view)

    async def _watch(self, node_id: str, command: _Command, caller: Caller) -> None:
        """Fail a command if its node stops responding or its client's certificate is revoked."""
        now = asyncio.get_running_loop().time
        deadline = now() + CONNECT_TIMEOUT
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            view = self._client.store.view
            node = view.nodes.get(node_id)
            if any(caller.node_id in cluster.blacklisted_certificates for cluster in view.clusters):
                command.fail("your certificate was revoked")
            elif not meaning_of(node).runs_tasks:
                command.fail(_lost(command))
            elif not command.is_accepted and now() > deadline:
                command.fail(
                    f"node {command.hostname} does not answer, so the command was not started; "
                    "check the node, and that all managers run this release"
                )


def _checked(opened: StreamOpen) -> StreamOpen:
    if not opened.container:
        raise InvalidArgumentError("the first message of a stream must open it and name a task")
    if opened.ByteSize() > MAX_OPEN:
        raise InvalidArgumentError(
            f"the command and its environment are larger than {MAX_OPEN >> 10} KiB: "
            "pass the data as input"
        )
    return opened


def _require_exec_host(view: View, task: Task) -> str:
    """Return the host name of a task's node, or raise if the node cannot run exec commands."""
    node = view.nodes.require(task.node_id)
    hostname = node.hostname or node.id
    where = f"task {task_name(task)} is on node {hostname}"
    if not meaning_of(node).runs_tasks:
        raise UnavailableError(f"{where}, which is down")
    if reason := lacks(node.description, Feature.EXEC):
        raise PreconditionError(
            f"{where}, which {reason} and does not support this command: use 'docker exec' there"
        )
    return hostname


def _lost(command: _Command) -> str:
    return (
        f"the connection to node {command.hostname} was lost, "
        "so the result of the command is unknown"
    )


@contextlib.contextmanager
def _running(work: Coroutine[Any, Any, None]) -> Iterator[asyncio.Task[None]]:
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        task.cancel()


async def _copy_input(requests: AsyncIterator[StreamRequest], command: _Command) -> None:
    try:
        async for request in requests:
            await command.input.put(request)
    except SwarmError as error:
        command.fail(str(error))


async def _copy_output(requests: AsyncIterator[pb.ServeExecRequest], command: _Command) -> None:
    with contextlib.suppress(SwarmError):
        async for request in requests:
            match request.output.WhichOneof("kind"):
                case "exit_code":
                    command.end(request.output)
                case "error":
                    command.fail(f"node {command.hostname}: {request.output.error}")
                case _:
                    await command.output.put(request.output)
    command.fail(_lost(command))
