"""Stands in for ``grpc.aio`` and the TLS dialer, between the product's stubs and handlers."""

import asyncio
from collections import deque
from functools import partial
from types import SimpleNamespace

import grpc
from grpc import StatusCode
from grpc.aio import AbortError, AioRpcError

from support.control_plane.hosts import Connection
from swarm.net.dialer import CONNECT_TIMEOUTS, DialError
from swarm.net.tls import TlsFault

PREFACE_TIMEOUT = 20
"""Seconds that gRPC waits for a server whose host has accepted the connection."""


class Server:
    """Takes the calls of the manager in whose main thread it starts."""

    def __init__(self, **_):
        self._services = []

    def add_generic_rpc_handlers(self, services):
        self._services += services

    def add_insecure_port(self, _):
        """A simulated manager has one port."""

    async def start(self):
        asyncio.get_running_loop().host.manager.server = self  # the last one checks certificates

    async def stop(self, _):
        """Its connections end with the process."""

    def handler(self, path):
        details = SimpleNamespace(method=path)
        return next(filter(None, (service.service(details) for service in self._services)), None)


class Dialer:
    """Opens the channels of one process, whose certificate is that of ``peer``."""

    def __init__(self, world, peer):
        self.world = world
        self.peer = peer
        self.errors = {}
        self.channels = []

    def channel(self, target, **_):
        self.channels.append(Channel(self, target))
        return self.channels[-1]

    def last_error(self, target):
        return self.errors.get(target)

    def is_retransmitting(self, target):
        connections = (each.connection for each in self.channels if each.target == target)
        return any(each and each.is_retransmitting for each in connections)

    def reload(self, _):
        """There are no certificates."""

    async def run(self):
        """There is nothing to relay."""


class Channel:
    """Connects when a call needs it."""

    def __init__(self, dialer, target):
        self.dialer = dialer
        self.target = target
        self.thread = asyncio.get_running_loop()
        self.connection = None
        self.calls = {}
        self._connecting = self._server = None
        self._handlers = {}

    def unary_unary(self, path, request_serializer=bytes, response_deserializer=bytes, **_):
        def start(request, timeout=None, metadata=()):
            call = Call(self, response_deserializer, timeout)
            self.calls[call] = partial(_Context, call, path, request_serializer(request), metadata)
            if self.connection is not None:
                self._send(call)
            elif self._connecting is None or self._connecting.done():
                self._connecting = self.thread.create_task(self._connect())
            return call

        return start

    unary_stream = unary_unary

    def stream_unary(self, *_, **__):
        """Stubs ask for these methods, but no simulated client streams its requests."""

    stream_stream = stream_unary

    def get_state(self):
        states = grpc.ChannelConnectivity
        return states.CONNECTING if self.connection is None else states.READY

    async def close(self):
        for call in tuple(self.calls):
            call.cancel()
        if self._connecting is not None:
            self._connecting.cancel()
        if self.connection is not None:
            self.connection.close(self.thread)
        if self in self.dialer.channels:
            self.dialer.channels.remove(self)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.close()

    def abandon(self, call):
        """Tell the server that a call has ended."""
        if self.connection is not None:
            self.connection.send(self.thread, partial(_cancel, self._handlers, [call]))

    async def _connect(self):
        try:
            manager = await self._dial()
        except DialError as error:
            self.dialer.errors[self.target] = error
            self._disconnected()
        except TimeoutError:
            self._disconnected()
        else:
            self.dialer.errors.pop(self.target, None)
            self._server, self._handlers = manager.server, {}
            self.connection = Connection(self.thread, manager.main)
            self.connection.on_close = {
                self.thread: self._disconnected,
                manager.main: partial(_cancel, self._handlers, self._handlers),
            }
            for call in self.calls:
                self._send(call)

    async def _dial(self):
        here, there = self.thread.host, self.dialer.world.host_at(self.target)
        for seconds in CONNECT_TIMEOUTS:
            round_trip = 2 * here.latency(there) / 1000
            if here.connects_to(there) and round_trip < seconds:
                break
            await asyncio.sleep(seconds)
        else:
            raise DialError(TlsFault.TIMEOUT, "the connection timed out")
        await asyncio.sleep(3 * round_trip)  # TCP, TLS and HTTP/2
        if there.manager is None:
            raise DialError(TlsFault.REFUSED, "connection refused")
        async with asyncio.timeout(PREFACE_TIMEOUT):
            # gRPC's own threads answer, even if the manager's main thread is stuck.
            while there.manager.is_suspended or not here.connects_to(there):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        if there.manager.server is None:
            raise DialError(TlsFault.REFUSED, "connection refused")
        return there.manager

    def _disconnected(self):
        self.connection = None
        for call in tuple(self.calls):
            call.finish(StatusCode.UNAVAILABLE, "Socket closed")

    def _send(self, call):
        connection, handlers, server = self.connection, self._handlers, self._server
        context = self.calls[call](connection, self.dialer.peer)

        def arrive():
            handlers[call] = connection.server.create_task(context.serve(server))
            handlers[call].add_done_callback(lambda _: handlers.pop(call))

        connection.send(self.thread, arrive)


def _cancel(handlers, calls):
    for call in calls:
        if call in handlers:
            handlers[call].cancel()


class Call:
    """The client's side of a call."""

    def __init__(self, channel, parse, timeout):
        self.timeout = timeout
        self._channel = channel
        self._parse = parse
        self._responses = deque()
        self._code = self._details = self._trailing = None
        self._changed = asyncio.Event()
        if timeout is not None:
            channel.thread.call_later(timeout, self.cancel, StatusCode.DEADLINE_EXCEEDED)

    def receive(self, response):
        if not self.done():
            self._responses.append(response)
            self._changed.set()

    def finish(self, code, details="", trailing=()):
        if not self.done():
            self._code, self._details, self._trailing = code, details, trailing
            del self._channel.calls[self]
            self._changed.set()

    def cancel(self, code=StatusCode.CANCELLED):
        if not self.done():
            self.finish(code, code.value[1])
            self._channel.abandon(self)

    def done(self):
        return self._code is not None

    async def code(self):
        while not self.done():
            self._changed.clear()
            await self._changed.wait()
        return self._code

    def __await__(self):
        return anext(self).__await__()

    def __aiter__(self):
        return self

    async def __anext__(self):
        try:
            while not self._responses and not self.done():
                self._changed.clear()
                await self._changed.wait()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if self._code is StatusCode.CANCELLED:
            raise asyncio.CancelledError
        if self._responses:
            return self._parse(self._responses.popleft())
        if self._code is StatusCode.OK:
            raise StopAsyncIteration
        raise AioRpcError(self._code, (), self._trailing, self._details)


class _Context:
    """The server's side of a call."""

    def __init__(self, call, path, request, metadata, connection, peer):
        self._call = call
        self._path = path
        self._request = request
        self._reply = partial(connection.send, connection.server)
        self._now = connection.server.time
        self._deadline = None if call.timeout is None else self._now() + call.timeout
        self.invocation_metadata = lambda: metadata
        self.peer = lambda: peer

    async def serve(self, server):
        handler = server.handler(self._path)
        if handler is None:
            self._reply(partial(self._call.finish, StatusCode.UNIMPLEMENTED, "Method not found!"))
            return
        self._serialize = handler.response_serializer
        try:
            response = await (handler.unary_unary or handler.unary_stream)(self._request, self)
        except AbortError:
            return

        def finish():
            if response is not None:
                self._call.receive(self._serialize(response))
            self._call.finish(StatusCode.OK)

        self._reply(finish)

    def time_remaining(self):
        return None if self._deadline is None else max(0, self._deadline - self._now())

    async def write(self, message):
        self._reply(partial(self._call.receive, self._serialize(message)))

    async def abort(self, code, details="", trailing=()):
        self._reply(partial(self._call.finish, code, details, trailing))
        raise AbortError
