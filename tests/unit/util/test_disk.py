"""Calls that wait for a disk hold up nothing else."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial

import pytest
from structlog.testing import capture_logs

from swarm.errors import HostError
from swarm.util import disk
from swarm.util.disk import SHARED_THREADS, DiskQueue, on_disk


@pytest.fixture
def recovery() -> Iterator[threading.Event]:
    """An event for whose ``wait`` a hanging disk stands."""
    event = threading.Event()
    yield event
    event.set()


async def test_hanging_calls_are_limited_and_leave_the_other_threads_free(recovery):
    calls = [asyncio.create_task(on_disk(recovery.wait)) for _ in range(SHARED_THREADS)]
    extra = asyncio.create_task(on_disk(recovery.is_set))
    await asyncio.sleep(0)
    assert await asyncio.to_thread(int, "1") == 1
    assert await DiskQueue().run(int, "2") == 2
    recovery.set()
    assert all(await asyncio.gather(extra, *calls))


async def test_only_the_newest_write_of_a_subject_waits_and_later_calls_follow_it(recovery):
    queue, written = DiskQueue(), []
    queue.save("first", recovery.wait)
    for number in range(100):
        queue.save("managers", partial(written.append, number))
    recovery.set()
    assert await queue.run(written.copy) == [99]


async def test_errors_reach_the_caller_or_the_log():
    def fail() -> None:
        raise HostError("the disk is full")

    queue = DiskQueue()
    with capture_logs() as events:
        queue.save("managers", fail)
        with pytest.raises(HostError, match="full"):
            await queue.run(fail)
    assert [(event["event"], event["reason"]) for event in events] == [
        ("managers.unsaved", "the disk is full")
    ]


async def test_reads_that_time_out_do_not_pile_up(recovery, monkeypatch):
    monkeypatch.setattr(disk, "DISK_TIMEOUT", 0.001)
    queue, reads = DiskQueue(), []
    queue.save("first", recovery.wait)
    for _ in range(10):
        assert await queue.read(partial(reads.append, 1), "old") == "old"
    assert len(queue._calls) <= 2
    recovery.set()
    assert await queue.run(reads.copy) == []


def test_a_hanging_call_does_not_keep_the_process_from_exiting():
    program = """if True:
        import asyncio, threading
        from swarm.util.disk import DiskQueue
        async def main():
            DiskQueue().save("state", threading.Event().wait)
        asyncio.run(main())
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
