"""A followed log continues where it was interrupted."""

import pytest

from manager.rpc.log_position import MAX_STREAMS, LogPosition
from swarm.api.docker.swarmkit import logbroker_pb2 as pb


def line(second, task="a", stream=pb.LOG_STREAM_STDOUT, data=b""):
    return pb.LogMessage(
        context={"task_id": task}, timestamp={"seconds": second}, stream=stream, data=data
    )


def position(**options):
    return LogPosition(pb.LogSubscriptionOptions(follow=True, **options), now=100 * 10**9)


def test_each_message_arrives_once_wherever_the_log_is_interrupted():
    parts = [line(5, data=part) for part in (b"a", b"long", b"line\n")]
    log = [line(3), *parts, line(4, stream=pb.LOG_STREAM_STDERR), line(1, "b"), line(6)]
    for first in range(len(log)):
        for second in range(len(log)):
            follower, received = position(), []
            for end in (first, second, len(log)):
                received += follower.advance(log[:end])
                follower.rewind()
            assert received == log


def test_a_clock_that_is_set_back_hides_nothing():
    follower = position()
    assert len(follower.advance([line(5), line(2)])) == 2


@pytest.mark.parametrize(
    ("options", "seen", "since"),
    [
        ({}, [120], 0),
        ({"since": {"seconds": 7}}, [120], 7),
        ({"tail": -1}, [], 100),
        ({"tail": -3}, [80, 120], 100),
        ({"tail": -3}, [80, 90], 90),
    ],
)
def test_the_tail_does_not_limit_what_was_missed(options, seen, since):
    follower = position(**options)
    follower.advance(map(line, seen))
    assert follower.rewind() == pb.LogSubscriptionOptions(follow=True, since={"seconds": since})


def test_the_number_of_positions_is_limited():
    follower, log = position(), [line(1, str(task)) for task in range(MAX_STREAMS + 1)]
    follower.advance(log)
    follower.rewind()
    assert follower.advance(log) == log[:1]
