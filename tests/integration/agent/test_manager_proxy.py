"""Calls that the agent forwards to its manager."""

from __future__ import annotations

import asyncio
import gc
import operator

import grpc
import grpc.aio
import pytest
from support.waiting import until

from agent.api.proxy import ManagerProxy
from agent.member.manager_client import explain_outage
from agent.status import StandaloneStatus
from swarm.contract import MANAGER_SOCKET

SERVICE, METHOD = "docker.swarmkit.v1.Control", "ListNodes"


async def test_a_manager_that_has_just_started_is_reached_at_once(tmp_path):
    """``swarm init --force-new-cluster`` restarts it, then requests the join token at once."""

    async def echo(request, _):
        return request

    proxy = ManagerProxy(tmp_path, StandaloneStatus(), operator.call)
    agent = grpc.aio.server(handlers=[proxy])
    agent.add_insecure_port(f"unix:{tmp_path}/agent.sock")
    handlers = {METHOD: grpc.unary_unary_rpc_method_handler(echo)}
    manager = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    await agent.start()
    try:
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/agent.sock") as channel:
            call = channel.unary_unary(f"/{SERVICE}/{METHOD}")
            with pytest.raises(grpc.aio.AioRpcError, match="it is starting or stopping"):
                await call(b"early")
            (tmp_path / MANAGER_SOCKET).parent.mkdir(exist_ok=True)
            manager.add_insecure_port(f"unix:{tmp_path / MANAGER_SOCKET}")
            await manager.start()
            assert await call(b"now") == b"now"
    finally:
        await proxy.close()
        await agent.stop(None)
        await manager.stop(None)


async def test_calls_wait_for_a_starting_manager_but_not_forever(tmp_path, monkeypatch):
    polls = []

    class Starting:
        why_no_manager_role = manager_problem = ""

        @property
        def is_manager_starting(self):
            polls.append(None)
            return True

    async def echo(request, _):
        return request

    proxy = ManagerProxy(tmp_path, Starting(), operator.call)
    agent = grpc.aio.server(handlers=[proxy])
    agent.add_insecure_port(f"unix:{tmp_path}/agent.sock")
    handlers = {METHOD: grpc.unary_unary_rpc_method_handler(echo)}
    manager = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    await agent.start()
    try:
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/agent.sock") as channel:
            call = channel.unary_unary(f"/{SERVICE}/{METHOD}")
            monkeypatch.setattr("agent.api.proxy.START_SECONDS", 0.1)
            with pytest.raises(grpc.aio.AioRpcError, match="it is starting or stopping"):
                await call(b"too early")

            monkeypatch.setattr("agent.api.proxy.START_SECONDS", 200)
            waiting = asyncio.gather(call(b"one"), call(b"two"))
            await until(lambda: len(polls) > 8)
            (tmp_path / MANAGER_SOCKET).parent.mkdir(exist_ok=True)
            manager.add_insecure_port(f"unix:{tmp_path / MANAGER_SOCKET}")
            await manager.start()
            assert await waiting == [b"one", b"two"]
    finally:
        await proxy.close()
        await agent.stop(None)
        await manager.stop(None)


async def test_calls_and_streams_name_the_problem_of_the_manager(tmp_path):
    proxy = ManagerProxy(
        tmp_path, StandaloneStatus(manager_problem="the disk is full"), operator.call
    )
    agent = grpc.aio.server(handlers=[proxy])
    agent.add_insecure_port(f"unix:{tmp_path}/agent.sock")
    await agent.start()
    try:
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/agent.sock") as channel:
            stream = channel.unary_stream("/docker.swarmkit.v1.Logs/SubscribeLogs")(b"")
            for call in (stream.read(), channel.unary_unary(f"/{SERVICE}/{METHOD}")(b"")):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call
                assert caught.value.details().endswith("is not answering: the disk is full")
    finally:
        await proxy.close()
        await agent.stop(None)


async def test_a_call_never_gets_a_channel_that_another_has_closed(tmp_path):
    async def fail(channel):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary(f"/{SERVICE}/{METHOD}")(b"")
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE

    proxy = ManagerProxy(tmp_path, StandaloneStatus(), operator.call)
    first = await proxy._connect()
    await fail(first)
    close = first.close

    async def close_while_other_calls_fail(grace):
        for _ in range(2):
            await fail(await proxy._connect())
        await close(grace)

    first.close = close_while_other_calls_fail
    await fail(await proxy._connect())
    await proxy.close()


@pytest.mark.parametrize(
    ("code", "text", "is_outage"),
    [
        ("UNKNOWN", "Stream removed", True),
        ("INTERNAL", "Received RST_STREAM with error code 2", True),
        ("UNKNOWN", "update out of sequence", False),
    ],
)
def test_a_lost_connection_is_an_outage_whatever_its_status(code, text, is_outage):
    error = grpc.aio.AioRpcError(grpc.StatusCode[code], None, None, text)
    assert bool(explain_outage(error, "")) is is_outage


@pytest.mark.long
async def test_replaced_channels_stop_connecting_without_a_garbage_collection(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("agent.member.manager_client.IDLE_SECONDS", 1)
    attempts = []

    def hang_up(_, writer):
        attempts.append(None)
        writer.close()

    (tmp_path / MANAGER_SOCKET).parent.mkdir(exist_ok=True)
    manager = await asyncio.start_unix_server(hang_up, tmp_path / MANAGER_SOCKET)
    proxy = ManagerProxy(tmp_path, StandaloneStatus(), operator.call)
    agent = grpc.aio.server(handlers=[proxy])
    agent.add_insecure_port(f"unix:{tmp_path}/agent.sock")
    await agent.start()
    gc.disable()
    try:
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/agent.sock") as channel:
            for _ in range(3):
                with pytest.raises(grpc.aio.AioRpcError, match="is not answering"):
                    await channel.unary_unary(f"/{SERVICE}/{METHOD}")(b"")
        await proxy.close()
        for _ in range(20):
            attempts.clear()
            await asyncio.sleep(1)  # twice the longest pause between attempts
            if not attempts:
                break
        assert not attempts
    finally:
        gc.enable()
        await proxy.close()
        await agent.stop(None)
        manager.close()
