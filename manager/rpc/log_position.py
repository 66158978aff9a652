"""Tracks a client's position in a node's task logs, so that streaming resumes after an outage.

The protocol has no cursor. Instead, the logs are requested again from an earlier time, and messages
that the client already has are skipped. This works with every release and with Docker engines.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.util.durations import SECOND

MAX_STREAMS: Final = 4096
"""Maximum number of log streams tracked per node.

Beyond that, the stream that has been idle the longest is dropped.
"""

MAX_TASK_ID: Final = 64

_Positions: TypeAlias = dict[tuple[str, int], tuple[int, int]]
"""Maps (task ID, stream) to the latest timestamp and the number of messages that had it.

The parts of a long line share one timestamp.
"""


class LogPosition:
    """A client's position in each log stream of one node's tasks.

    ``now`` is the start of the subscription, in nanoseconds since the epoch.
    """

    def __init__(self, options: pb.LogSubscriptionOptions, now: int) -> None:
        self._options = options
        self._began_at = now
        self._delivered: _Positions = {}
        self._repeated: _Positions = {}  # positions up to which the node will resend messages

    def rewind(self) -> pb.LogSubscriptionOptions:
        """Return subscription options that make the node resend any logs the client missed."""
        self._repeated = dict(self._delivered)
        since = self._options.since.seconds * SECOND + self._options.since.nanos
        if self._options.tail:
            # The node's clock may be behind ours.
            newest = max((time for time, _ in self._delivered.values()), default=self._began_at)
            since = max(since, min(self._began_at, newest))
        options = pb.LogSubscriptionOptions(streams=self._options.streams, follow=True)
        options.since.seconds, options.since.nanos = divmod(since, SECOND)
        return options

    def advance(self, messages: Iterable[pb.LogMessage]) -> list[pb.LogMessage]:
        """Return the messages that the client has not received, and advance the position."""
        unseen = []
        for message in messages:
            key = (message.context.task_id[:MAX_TASK_ID], message.stream)
            timestamp = message.timestamp
            time = timestamp.seconds * SECOND + timestamp.nanos
            if key in self._repeated:
                last, count = self._repeated.pop(key)
                if time < last or (time == last and count):
                    if time == last:
                        count -= 1
                    self._repeated[key] = (last, count)
                    continue
            last, count = self._delivered.pop(key, (time, 0))
            if time != last:
                count = 0
            self._delivered[key] = (time, count + 1)
            if len(self._delivered) > MAX_STREAMS:
                del self._delivered[next(iter(self._delivered))]
            unseen.append(message)
        return unseen
