"""Abandoning a forwarded stream ends its call without interrupting a message."""

import asyncio

import grpc

from swarm.net.grpc_streams import copy_responses


async def test_cancellation_ends_the_call_but_not_the_current_write(tmp_path):
    writing, call_ended, written = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def respond(_request, context):
        try:
            await context.write(b"hello")
            await asyncio.Event().wait()
        finally:
            call_ended.set()

    async def write(_message):
        writing.set()
        await call_ended.wait()
        written.set()

    methods = {"Watch": grpc.unary_stream_rpc_method_handler(respond)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)])
    address = f"unix:{tmp_path}/s"
    server.add_insecure_port(address)
    await server.start()
    try:
        async with grpc.aio.insecure_channel(address) as channel, asyncio.timeout(60):
            call = channel.unary_stream("/Test/Watch")(b"")
            copying = asyncio.create_task(copy_responses(call, write))
            await writing.wait()
            copying.cancel()
            await written.wait()
            assert copying.cancelled()
    finally:
        await server.stop(None)
