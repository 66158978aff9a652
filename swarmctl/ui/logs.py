"""The last log lines of a failed task."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.client import Client

LINES: Final = 12
MAX_LINE: Final = 400
TIMEOUT: Final = 4.0

_COLOR: Final = re.compile(r"\x1b\[[\d;]*m")


def fetch(client: Client, task_id: str) -> list[str]:
    """Return the end of a task's log. Blocks."""
    options = pb.LogSubscriptionOptions(
        streams=[pb.LOG_STREAM_STDOUT, pb.LOG_STREAM_STDERR],
        tail=-LINES - 1,  # SwarmKit's way to ask for the last lines
    )
    request = pb.SubscribeLogsRequest(selector=pb.LogSelector(task_ids=[task_id]), options=options)
    batches = client.logs.SubscribeLogs(request, timeout=TIMEOUT)
    return last_lines(message.data for batch in batches for message in batch.messages)


def last_lines(messages: Iterable[bytes]) -> list[str]:
    """Return the last lines of log messages as plain text of limited length."""
    lines: list[str] = []
    for data in messages:
        text = _COLOR.sub("", data.decode(errors="replace"))
        lines = [*lines, *text.splitlines()][-LINES:]
    return [line if len(line) <= MAX_LINE else f"{line[: MAX_LINE - 1]}…" for line in lines]
