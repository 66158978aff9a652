"""Wraps RPC handlers, mainly to map their exceptions to gRPC statuses."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import grpc
import grpc.aio
import structlog

from agent.runtime.spec import CommandError
from swarm.contract import EXIT_CODE_KEY
from swarm.errors import InvariantError, SwarmError, first_error
from swarm.identity.origin import CURRENT_CLIENT, User
from swarm.process.stream_garbage import stream_ended

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
Handler: TypeAlias = Callable[[Any, Context], Awaitable[Any]]

log = structlog.get_logger(component="api")


class ErrorInterceptor(grpc.aio.ServerInterceptor):
    """Converts a handler's :class:`SwarmError` to a gRPC status. Bugs are reported as INTERNAL.

    If a container's command cannot be executed, the trailing metadata has the exit code a shell
    would return (126 or 127). Streams that end are counted towards the next garbage collection.
    The caller's user is noted for the calls that the handler makes to the manager.
    """

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> Any:
        handler: Any = await continuation(handler_call_details)
        if handler is None:
            return None
        kind = next(kind for kind in _KINDS if getattr(handler, kind) is not None)
        method = handler_call_details.method
        wrapped = _with_errors(getattr(handler, kind), method, is_stream=handler.response_streaming)
        return handler._replace(**{kind: wrapped})


_KINDS = ("unary_unary", "unary_stream", "stream_stream")


def _with_errors(handler: Handler, method: str, *, is_stream: bool) -> Handler:
    @functools.wraps(handler)
    async def wrapped(request: Any, context: Context) -> Any:
        CURRENT_CLIENT.set(User.from_metadata(dict(context.invocation_metadata() or ())))
        try:
            return await handler(request, context)
        except (SwarmError, BaseExceptionGroup, OSError) as failure:
            error = first_error(failure)
            if isinstance(failure, OSError):
                log.exception("api.call.failed", method=method)
                about = f"{failure.filename}: " if failure.filename else ""
                text = f"{about}{failure.strerror or failure} (the daemon's log has the details)"
                await context.abort(grpc.StatusCode.INTERNAL, text)
            if error is None or isinstance(error, InvariantError):
                log.exception("api.call.failed", method=method)
            if error is None:
                await context.abort(grpc.StatusCode.INTERNAL, f"internal error: {failure}")
                raise
            metadata: tuple[tuple[str, str], ...] = ()
            if isinstance(error, CommandError):
                metadata = ((EXIT_CODE_KEY, str(error.exit_code)),)
            await context.abort(grpc.StatusCode[error.status], str(error), metadata)
            raise
        finally:
            if is_stream:
                stream_ended()

    return wrapped
