"""A daemon's log never makes it wait."""

import os
import subprocess
import sys
import threading

from structlog.testing import capture_logs
from support.waiting import eventually

from swarm.process import stderr
from swarm.process.stderr import MAX_BACKLOG, BackgroundStream

LINE = "x" * 1023 + "\n"


def test_a_blocked_log_keeps_whole_messages_up_to_its_limit_and_counts_the_rest():
    reader, writer = os.pipe()
    stream = BackgroundStream(writer)
    count = 2 * MAX_BACKLOG // len(LINE)
    with capture_logs() as events, os.fdopen(reader) as pipe:
        for _ in range(count):
            stream.write(LINE)
        kept = count - stream._dropped
        assert count // 2 <= kept < count
        assert pipe.read(kept * len(LINE)) == kept * LINE
        stream.drain(120)
    os.close(writer)
    assert [(event["event"], event["messages"]) for event in events] == [
        ("log.dropped", count - kept)
    ]


def test_a_quiet_log_keeps_no_thread(monkeypatch):
    monkeypatch.setattr(stderr, "LINGER", 0.001)
    before = set(threading.enumerate())
    reader, writer = os.pipe()
    stream = BackgroundStream(writer)
    with os.fdopen(reader) as pipe:
        for _ in range(2):
            stream.write(LINE)
            assert pipe.readline() == LINE
            eventually(lambda: set(threading.enumerate()) - before, set())
    os.close(writer)


def test_the_last_messages_are_written_before_the_process_exits():
    program = """if True:
        import structlog
        from swarm.process import log, stderr
        log.configure()
        stderr.write_in_background()
        structlog.get_logger().info("first")
        raise ValueError("last")
    """
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    first, *_, last = ended.stderr.splitlines()
    assert (b'"first"' in first, last) == (True, b"ValueError: last")
