"""Relays service logs from the nodes that run the tasks to subscribed clients.

No logs are stored here. Only the leader's handler is used, and all subscriptions end with its term.

Source: SwarmKit ``manager/logbroker``, also for the messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Final

from manager.rpc.access import Caller
from manager.rpc.filters import bounded
from manager.rpc.log_position import LogPosition
from manager.rpc.requests import StoreClient
from manager.store import View, name_of
from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.errors import (
    ExhaustedError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    SwarmError,
)
from swarm.identity.ids import new_id
from swarm.model import Task, TaskState
from swarm.presence import meaning_of

MAX_SUBSCRIPTIONS: Final = 256
MAX_UNREAD: Final = 16
"""Number of log batches buffered for a client before the publishing nodes block."""

MATCH_SECONDS: Final = 1.0
"""Seconds between a log subscription's checks for failed nodes and new tasks."""

LISTEN_SECONDS: Final = 3.0
"""Seconds to wait for a live node to start listening for log subscriptions.

There is a short gap after a node opens a new session.
"""


class IncompleteLogsError(SwarmError):
    """Some logs could not be retrieved. The client has received all the others."""

    status: ClassVar[str] = "UNKNOWN"


@dataclass(slots=True, eq=False)
class _Subscription:
    """A client's subscription to service logs.

    Attributes:
        message: the subscription as it is sent to nodes.
        nodes: the nodes that received the subscription and have not finished.
        asked: the subscription ID last sent to each node.
        lost: in follow mode, disconnected nodes to resubscribe to when they reconnect.
        positions: in follow mode, the client's position in each node's logs.
        problems: the reasons why some logs are missing.
        unread: messages for the client. A None entry signals that a node has finished.
        space: limits the number of batches in ``unread``.
    """

    message: pb.SubscriptionMessage
    nodes: set[str] = field(default_factory=set)
    asked: dict[str, str] = field(default_factory=dict)
    lost: set[str] = field(default_factory=set)
    positions: dict[str, LogPosition] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    unread: asyncio.Queue[pb.SubscribeLogsMessage | None] = field(default_factory=asyncio.Queue)
    space: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_UNREAD))

    def request_for(self, node_id: str) -> pb.SubscriptionMessage:
        """Return the subscription message for a node, and record that it was sent."""
        message = self.message
        if node_id in self.positions:
            # A new id, because the node may still be answering the old one on a dead connection.
            message = pb.SubscriptionMessage(
                id=f"{message.id}.{new_id()}",
                selector=message.selector,
                options=self.positions[node_id].rewind(),
            )
        elif message.options.follow:
            self.positions[node_id] = LogPosition(message.options, time.time_ns())
        self.asked[node_id] = message.id
        self.nodes.add(node_id)
        self.lost.discard(node_id)
        return message

    async def deliver(self, batch: pb.PublishLogsMessage, node_id: str) -> None:
        """Queue the new messages in a node's batch for the client, waiting for buffer space."""
        await self.space.acquire()
        messages: Sequence[pb.LogMessage] = ()
        # Ignore batches for a subscription ID that has since been replaced.
        if self.asked[node_id] == batch.subscription_id:
            position = self.positions.get(node_id)
            messages = batch.messages if position is None else position.advance(batch.messages)
        if messages:
            self.unread.put_nowait(pb.SubscribeLogsMessage(messages=messages))
        else:
            self.space.release()

    def interrupt(self, node_id: str, problem: str = "") -> None:
        """Record that the connection to a node was lost."""
        if node_id in self.positions:
            self.lost.add(node_id)
        elif node_id in self.nodes:
            self.problems.append(problem or f"node {node_id} disconnected unexpectedly")
        self.finish(node_id)

    def finish(self, node_id: str) -> None:
        """Record that a node will send no more log messages."""
        if node_id in self.nodes:
            self.nodes.discard(node_id)
            self.unread.put_nowait(None)


class LogBroker:
    """Relays task logs from nodes to clients (``docker.swarmkit.v1.LogBroker`` and ``Logs``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        self._subscriptions: dict[str, _Subscription] = {}
        self._listeners: dict[str, asyncio.Queue[pb.SubscriptionMessage]] = {}  # by node
        self._listening = asyncio.Condition()

    # Clients

    async def SubscribeLogs(
        self, request: pb.SubscribeLogsRequest, caller: Caller
    ) -> AsyncGenerator[pb.SubscribeLogsMessage]:
        selector = request.selector
        if not bounded(selector.service_ids) and not bounded(selector.task_ids):
            raise InvalidArgumentError("log selector must not be empty")
        if len(self._subscriptions) >= MAX_SUBSCRIPTIONS:
            raise ExhaustedError(f"there are already {MAX_SUBSCRIPTIONS} log subscriptions")
        message = pb.SubscriptionMessage(id=new_id(), selector=selector, options=request.options)
        subscription = self._subscriptions[message.id] = _Subscription(message)
        follow = request.options.follow
        loop = asyncio.get_running_loop()
        try:
            view = await self._client.read()
            if not follow:
                await self._await_listeners(_nodes(selector, view), view)
            self._subscribe_nodes(subscription, view)
            next_match = loop.time() + MATCH_SECONDS
            while follow or subscription.nodes or not subscription.unread.empty():
                if loop.time() >= next_match:  # Check even if messages arrive continuously.
                    view = self._client.store.view
                    if follow:
                        self._subscribe_nodes(subscription, view)
                    for node_id in list(subscription.nodes):
                        if _is_down(view, node_id):
                            subscription.interrupt(node_id, _unavailable(view, node_id))
                    next_match = loop.time() + MATCH_SECONDS
                try:
                    async with asyncio.timeout_at(next_match):
                        messages = await subscription.unread.get()
                except TimeoutError:
                    continue
                if messages is not None:
                    subscription.space.release()
                    yield messages
        finally:
            del self._subscriptions[message.id]
            for node_id, request_id in subscription.asked.items():
                self._send(node_id, pb.SubscriptionMessage(id=request_id, close=True))
        if subscription.problems:
            raise IncompleteLogsError(
                "warning: incomplete log stream. some logs could not be retrieved for the following"
                f" reasons: {', '.join(subscription.problems)}"
            )

    async def _await_listeners(self, node_ids: set[str], view: View) -> None:
        ready = {node_id for node_id in node_ids if not _is_down(view, node_id)}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LISTEN_SECONDS), self._listening:
                await self._listening.wait_for(lambda: ready <= self._listeners.keys())

    def _subscribe_nodes(self, subscription: _Subscription, view: View) -> None:
        """Send a subscription to every node that has a selected task but not the subscription."""
        served = subscription.asked.keys() - subscription.lost
        for node_id in sorted(_nodes(subscription.message.selector, view) - served):
            # The stream of a node that is cut off stays open for a minute.
            if not _is_down(view, node_id) and self._listens(node_id):
                earlier = subscription.asked.get(node_id)
                self._send(node_id, subscription.request_for(node_id))
                if earlier:
                    self._send(node_id, pb.SubscriptionMessage(id=earlier, close=True))
            # In follow mode, the node is retried later.
            elif not subscription.message.options.follow:
                subscription.problems.append(_unavailable(view, node_id))

    def _listens(self, node_id: str) -> bool:
        """Return whether a node can take another subscription."""
        queue = self._listeners.get(node_id)
        return queue is not None and queue.qsize() < MAX_SUBSCRIPTIONS

    def _send(self, node_id: str, message: pb.SubscriptionMessage) -> None:
        """Queue a message even for a slow node, which would otherwise miss a request to close."""
        if node_id in self._listeners:
            self._listeners[node_id].put_nowait(message)

    # Nodes

    async def ListenSubscriptions(
        self, request: pb.ListenSubscriptionsRequest, caller: Caller
    ) -> AsyncGenerator[pb.SubscriptionMessage]:
        node_id = caller.node_id
        # A node that connects again replaces its old stream, which may be dead.
        self._disconnect(node_id)
        queue = self._listeners[node_id] = asyncio.Queue()
        try:
            async with self._listening:
                self._listening.notify_all()
            while True:
                yield await queue.get()
        finally:
            if self._listeners.get(node_id) is queue:
                self._disconnect(node_id)

    def _disconnect(self, node_id: str) -> None:
        """Drop a node's subscription stream and abandon its pending log requests."""
        self._listeners.pop(node_id, None)
        for subscription in self._subscriptions.values():
            subscription.interrupt(node_id)

    async def PublishLogs(
        self, requests: AsyncIterator[pb.PublishLogsMessage], caller: Caller
    ) -> pb.PublishLogsResponse:
        node_id = caller.node_id
        request_id = ""
        is_broken = True
        try:
            async for request in requests:
                request_id = request.subscription_id
                subscription = self._find(request_id, node_id)
                if subscription is None:
                    raise NotFoundError("unknown subscription ID")
                if request.close:
                    is_broken = False
                    break
                contexts = (message.context for message in request.messages)
                sources = {(context.node_id, context.task_id) for context in contexts}
                if any(self._is_forged(*source, node_id) for source in sources):
                    is_broken = False  # Resubscribing would not help.
                    raise PermissionDeniedError("a log message names another node, or its task")
                await subscription.deliver(request, node_id)
        finally:
            subscription = self._find(request_id, node_id)
            if subscription is not None:
                if is_broken:
                    subscription.interrupt(node_id)
                else:
                    subscription.finish(node_id)
        return pb.PublishLogsResponse()

    def _find(self, request_id: str, node_id: str) -> _Subscription | None:
        """Return the subscription for ``request_id`` if that is the ID last sent to the node."""
        subscription = self._subscriptions.get(request_id.partition(".")[0])
        if subscription is None or subscription.asked.get(node_id) != request_id:
            return None
        return subscription

    def _is_forged(self, claimed_node: str, task_id: str, node_id: str) -> bool:
        """Return whether a log message from ``node_id`` names another node or that node's task.

        Unknown tasks are accepted, because removed tasks may still have logs.
        """
        task = self._client.store.view.tasks.get(task_id)
        return claimed_node != node_id or (task is not None and task.node_id != node_id)


def _is_down(view: View, node_id: str) -> bool:
    return not meaning_of(view.nodes.get(node_id)).runs_tasks


def _unavailable(view: View, node_id: str) -> str:
    node = view.nodes.get(node_id)
    if node is None:
        return f"node {node_id} is not available (it was removed)"
    state = "is down" if _is_down(view, node_id) else "does not answer"
    return f"node {node_id} is not available ({name_of(node) or 'it'} {state})"


def _nodes(selector: pb.LogSelector, view: View) -> set[str]:
    """Return the IDs of the existing nodes on which containers of the selected tasks may exist.

    Unlike in SwarmKit, that includes tasks that have not passed their health check yet.
    """
    tasks: list[Task] = []
    for service_id in selector.service_ids:
        tasks.extend(view.tasks.by_service(service_id))
    tasks += filter(None, map(view.tasks.get, selector.task_ids))
    return {
        task.node_id
        for task in tasks
        if task.node_id in view.nodes and task.status.state >= TaskState.STARTING
    }
