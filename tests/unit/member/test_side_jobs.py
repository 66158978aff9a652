"""The reports and the end of side jobs."""

import asyncio
from pathlib import Path

from agent.lifecycle import side_jobs
from agent.lifecycle.side_jobs import MAX_REASON, SideJob, SideJobs


def test_a_failure_is_reported_briefly_and_for_a_while(monkeypatch):
    jobs = SideJobs()
    jobs.record(SideJob.FLOWS, ExceptionGroup("", [KeyError("x" * 1000)]))
    (problem,) = jobs.problems()
    assert "'flows' has failed with KeyError('xx" in problem.text
    assert problem.text.count("x") <= MAX_REASON
    monkeypatch.setattr(side_jobs, "REPORT_SECONDS", 0)
    assert jobs.problems() == ()


async def test_a_job_is_started_again_after_each_error_until_it_returns(monkeypatch):
    monkeypatch.setattr(side_jobs, "PAUSE", (0.001, 0.001))
    jobs = SideJobs()
    jobs.is_isolating = True
    errors = [KeyError("second"), KeyError("first")]
    runs = []

    async def work():
        runs.append(len(errors))
        if errors:
            raise errors.pop()

    await asyncio.wait_for(jobs.run(SideJob.FLOWS, work), 30)
    assert runs == [2, 1, 0]
    (problem,) = jobs.problems()
    assert "KeyError('second')" in problem.text


async def test_a_job_that_fails_while_it_is_cancelled_is_not_started_again():
    jobs = SideJobs()
    jobs.is_isolating = True
    starts = asyncio.Queue()

    async def work():
        starts.put_nowait(None)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise KeyError from None

    task = asyncio.create_task(jobs.run(SideJob.FLOWS, work))
    await starts.get()
    task.cancel()
    await asyncio.wait([task], timeout=30)
    assert task.cancelled()
    assert starts.empty()


def test_the_manual_lists_every_job():
    manual = (Path(__file__).parents[3] / "docs/operations/daemon.md").read_text()
    assert [job for job in SideJob if f"`{job}`" not in manual] == []
