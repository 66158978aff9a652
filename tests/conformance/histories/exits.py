"""Records when the containers of tasks end, from the events of their engines."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from urllib.parse import quote

from conformance.api import RefusedError

TASK_LABEL = "com.docker.swarm.task.id"
# The event "die" is late on a busy machine. The tasks' stop signal ends them at "kill".
_FILTERS = {"type": ["container"], "event": ["kill", "die"], "label": [TASK_LABEL]}


class Exits:
    """The exits on the engines whose sockets are at ``paths``.

    Attributes:
        times: the Unix time at which each task's container has ended, by the task's ID.
    """

    def __init__(self, paths: Sequence[str]) -> None:
        self.times: dict[str, float] = {}
        self._paths = paths
        self._readers: list[Future[None]] = []

    @contextlib.contextmanager
    def follow(self) -> Iterator[None]:
        """Fill ``times`` while the context is open."""
        with ThreadPoolExecutor(len(self._paths)) as pool, contextlib.ExitStack() as stack:
            streams = [stack.enter_context(_subscribe(path)) for path in self._paths]
            self._readers = [pool.submit(self._read, stream) for stream in streams]
            yield

    def check(self) -> None:
        """Raise an error if exits may be missing, which would hide an outage."""
        for reader in self._readers:
            if reader.done():
                raise ConnectionError("an engine's events have ended") from reader.exception()

    def _read(self, stream: http.client.HTTPResponse) -> None:
        for line in stream:
            event = json.loads(line)
            self.times.setdefault(event["Actor"]["Attributes"][TASK_LABEL], event["timeNano"] / 1e9)


@contextlib.contextmanager
def _subscribe(path: str) -> Iterator[http.client.HTTPResponse]:
    """Provide an engine's events, one per line. Leaving the context wakes up their reader."""
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(path)
        connection = http.client.HTTPConnection("localhost")
        connection.sock = stream
        connection.request("GET", f"/events?filters={quote(json.dumps(_FILTERS))}")
        response = connection.getresponse()
        if response.status >= 400:
            raise RefusedError(response.status, f"GET /events: {response.reason}")
        try:
            yield response
        finally:
            stream.shutdown(socket.SHUT_RDWR)
