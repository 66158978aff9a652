"""Runs a ``swarm`` command, and prints the longest chain of calls that waited for each other.

``python round_trips.py WORDS...`` prints the chain as JSON, in its last line. No clock is involved:
each thread inherits the chain of the thread that starts it, and hands its own to the thread that
joins it. Compose's own calls are not seen.
"""

import json
import os
import sys
import threading

import grpc

from swarmctl.cli import api, at_once
from swarmctl.cli.deploy import deployment
from swarmctl.cli.main import invoke

_state = threading.local()


def _chain():
    return getattr(_state, "chain", ())


def _await(call):
    """Note that this thread has waited for a call, which is the chain that ends with it."""
    _state.chain = max(_chain(), call, key=len)


class _Thread(threading.Thread):
    def start(self):
        self.chain = _chain()
        super().start()

    def run(self):
        _state.chain = self.chain
        super().run()
        self.chain = _chain()

    def join(self):
        super().join()
        _await(self.chain)


def _one_call(calls):
    """Give each call a thread of its own, however soon another one is free."""
    call, future = calls._pending.popleft()
    try:
        future.set_result(call())
    except Exception as error:  # noqa: BLE001
        future.set_exception(error)


class _Calls(grpc.UnaryUnaryClientInterceptor, grpc.UnaryStreamClientInterceptor):
    def intercept_unary_unary(self, continuation, details, request):
        _await((*_chain(), details.method))
        return continuation(details, request)

    def intercept_unary_stream(self, continuation, details, request):
        return _responses(continuation(details, request), (*_chain(), details.method))


def _responses(stream, call):
    _await(call)
    yield from stream


class _Request(api.Request):
    def __init__(self, sock, method, target, *arguments):
        self._call = (*_chain(), f"{method} {target}")
        super().__init__(sock, method, target, *arguments)

    def response(self):
        _await(self._call)
        return super().response()


def _instrument():
    channel = grpc.insecure_channel
    api.Request = _Request
    grpc.insecure_channel = lambda *a, **k: grpc.intercept_channel(channel(*a, **k), _Calls())
    at_once.Thread = _Thread
    at_once.AtOnce._work = _one_call
    deployment.MAX_SURVEY_AGE = float(os.environ.get("MAX_SURVEY_AGE", "inf"))


if __name__ == "__main__":
    _instrument()
    status = invoke(sys.argv[1:])
    os.write(1, f"\n{json.dumps(_chain())}\n".encode())
    os._exit(status)
