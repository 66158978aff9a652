"""The failures of the installed gRPC library are recognised, and put into plain words."""

from __future__ import annotations

import asyncio

import grpc
import grpc.aio
import pytest

from swarm.net import grpc_options
from swarm.net.grpc_errors import explain


async def failure(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return explain(caught.value, "the peer")


async def test_no_text_of_the_library_remains(tmp_path):
    arrived = asyncio.Queue()

    async def answer(request, context):
        if request == b"refuse":
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the swarm has no leader")
        arrived.put_nowait(request)
        await asyncio.Event().wait()

    handlers = {"Call": grpc.unary_unary_rpc_method_handler(answer)}
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("t", handlers)],
        options=grpc_options.message_limits(receive=100),
    )
    server.add_insecure_port(f"unix:{tmp_path}/s")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/s") as channel:
            call = channel.unary_unary("/t/Call")
            assert await failure(call(b"refuse")) == "the swarm has no leader"
            assert await failure(call(b"", timeout=0.01)) == "the peer did not answer in time"
            assert "101 bytes to or from the peer exceeds" in await failure(call(bytes(101)))
            assert "another release" in await failure(channel.unary_unary("/t/New")(b""))
            hanging = asyncio.ensure_future(failure(call(b"last")))
            while await arrived.get() != b"last":
                pass
            await server.stop(None)
            assert await hanging == "the connection to the peer was lost"
    finally:
        await server.stop(None)
    async with grpc.aio.insecure_channel(f"unix:{tmp_path}/none") as channel:
        assert await failure(channel.unary_unary("/t/Call")(b"")) == "the peer cannot be reached"
