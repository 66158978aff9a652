"""Connects the product's adapter and network driver to the model of dockerd, without HTTP."""

import asyncio
import contextlib
from functools import partial

from agent.engines import docker
from support.control_plane.hosts import call_in, this_host
from swarm.docker.client import Engine
from swarm.errors import UnavailableError

TIMEOUT = 30


class Client(Engine):
    def __init__(self, path, **_):
        self.path = path
        self._engine = this_host().engine

    async def close(self):
        """There is no connection."""

    async def call(self, method, path, body=None, *, query=None, timeout=TIMEOUT, **_):  # noqa: ASYNC109
        try:
            async with asyncio.timeout(TIMEOUT if timeout is None else timeout or None):
                engine = self._engine
                return await call_in(engine.thread, engine.request, method, path, body, query)
        except TimeoutError as error:
            raise UnavailableError("the container engine is not responding") from error

    async def ping(self):
        """Return no headers, so that the caller asks the engine's model."""
        return {}

    @contextlib.asynccontextmanager
    async def stream(self, method, path, body=None, *, query=None, **_):
        engine = self._engine
        yield _lines(await call_in(engine.thread, engine.request, method, path, body, query))

    def events(self, _, *, since):
        return self._engine.events(since)


async def _lines(lines):
    for line in lines:
        yield line


class Docker(docker.Docker):
    async def ping(self):
        engine = this_host().engine
        if engine.thread.paused or not engine.calls.is_healthy:  # otherwise, save the CPU time
            try:
                await self.plain.call("GET", "/_ping")
            except docker.EngineError as error:
                raise UnavailableError(str(error)) from error


async def load_docker():
    return partial(Docker, client=Client)


def root_of(_):
    return this_host().engine.root


def await_link(netns, mac):
    return this_host().engine.await_link(netns, mac)


async def serve_driver(listener, handlers):
    listener.close()
    engine, thread = this_host().engine, asyncio.get_running_loop()
    engine.driver = thread, handlers
    try:
        await thread.create_future()
    finally:
        engine.driver_closed()
