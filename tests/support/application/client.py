"""A client that writes numbered rows to the example application, and records every outcome.

It never repeats a request, so it sees each failure that a user would.
"""

from __future__ import annotations

import http.client
import itertools
import json
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.linux.netns import in_netns
from swarmctl.lab.processes import wait_until

PATIENCE = 180
FAILURES = (OSError, http.client.HTTPException)


@dataclass(frozen=True, slots=True)
class Request:
    """The attempt to write one row. Times are those of ``time.time``."""

    number: int
    target: str
    began: float
    ended: float
    error: str = ""
    release: str = ""
    replica: str = ""

    def __str__(self) -> str:
        began = time.strftime("%T", time.localtime(self.began))
        outcome = f"{self.error or 'acknowledged'} after {self.ended - self.began:.1f} s"
        return f"{began} row {self.number} to {self.target}: {outcome}"


class Client:
    """Sends from the namespace ``netns`` to each of the ``targets``, which are ``ADDRESS:PORT``.

    Attributes:
        requests: all that have ended.
        pause: seconds between two requests to one target.
        timeout: seconds after which a request has failed.
    """

    def __init__(
        self, netns: Path, targets: Sequence[str], *, pause: float = 0.2, timeout: float = 60
    ) -> None:
        self.targets, self.pause, self.timeout = list(targets), pause, timeout
        self.requests: list[Request] = []
        self._netns = netns
        self._numbers = itertools.count(1)

    def write(self, target: str) -> Request:
        number, began = next(self._numbers), time.time()
        try:
            outcome = self._put(target, number)
        except FAILURES as error:
            outcome = {"error": repr(error)}
        request = Request(number, target, began, time.time(), **outcome)
        self.requests.append(request)
        return request

    def await_service(self, *targets: str) -> None:
        """Wait until each target acknowledges enough consecutive rows to cover all replicas."""
        for target in targets or self.targets:
            wait_until(
                lambda target=target: not any(self.write(target).error for _ in range(10)),
                seconds=PATIENCE,
                what=lambda: str(failures(self.requests)[-1]),
            )

    @contextmanager
    def writing(self, *targets: str) -> Iterator[list[Request]]:
        """Write from before the block until after it; provide the growing list of requests."""
        targets = targets or tuple(self.targets)
        requests = [self.write(target) for target in targets]
        ended = threading.Event()

        def keep_writing(target: str) -> None:
            while not ended.wait(self.pause):
                requests.append(self.write(target))

        threads = [threading.Thread(target=keep_writing, args=[target]) for target in targets]
        for thread in threads:
            thread.start()
        try:
            yield requests
        finally:
            ended.set()
            for thread in threads:
                thread.join()
        requests.extend(map(self.write, targets))

    @contextmanager
    def undisturbed(self, *targets: str) -> Iterator[list[Request]]:
        """Write during the block, and assert that no request fails and no row is lost."""
        with self.writing(*targets) as requests:
            yield requests
        failed = failures(requests)
        examples = "\n".join(map(str, failed[:20]))
        assert not failed, f"{len(failed)} of {len(requests)} requests failed:\n{examples}"
        lost = self.lost(*targets[:1])
        assert not lost, f"acknowledged rows are lost: {sorted(lost)}"

    def acknowledged(self, before: float = float("inf")) -> set[int]:
        return {
            request.number
            for request in self.requests
            if not request.error and request.ended < before
        }

    def lost(self, target: str = "") -> set[int]:
        """Return the acknowledged rows that the database lacks."""
        acknowledged = self.acknowledged()
        return acknowledged - self._stored(target or self.targets[0])

    def _put(self, target: str, number: int) -> dict[str, str]:
        return self.call(target, "PUT", f"/orders/{number}")

    def _stored(self, target: str) -> set[int]:
        return set(self.call(target, "GET", "/orders"))

    def call(self, target: str, method: str, path: str, content: object = None) -> Any:
        """Return the JSON of an answer with status 200; raises one of ``FAILURES``."""
        with closing(http.client.HTTPConnection(target, timeout=self.timeout)) as connection:
            with in_netns(self._netns):
                connection.connect()
            connection.request(method, path, None if content is None else json.dumps(content))
            with connection.getresponse() as response:
                body = response.read()
        if response.status != http.HTTPStatus.OK:
            raise http.client.HTTPException(response.status, body.decode().strip())
        return json.loads(body)


def failures(requests: Sequence[Request]) -> list[Request]:
    return [request for request in requests if request.error]


def longest_gap(requests: Sequence[Request]) -> float:
    """Return the longest time between two acknowledgements, in seconds."""
    times = sorted(request.ended for request in requests if not request.error)
    return max(later - earlier for earlier, later in itertools.pairwise(times))
