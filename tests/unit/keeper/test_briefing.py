"""The keeper knows every task, although only those that change are described again."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

from support.harness.work import assert_no_growth, counting_lines
from support.samples.networks import FakeSession

from agent.config import Options
from agent.keeper.order_files import load_briefing
from agent.member.stop_orders import KeeperBriefer
from agent.member.stoppable_tasks import StoppableTasks
from agent.runtime.spec import State
from agent.tasks.container import Observed
from swarm.model import Task, TaskState


async def test_a_change_describes_and_encodes_one_task(tmp_path, virtual_clock):
    session, observed = FakeSession([], has_all_tasks=True), {}
    session.up.set()
    listener = SimpleNamespace(is_visible=lambda _: True)
    briefer = KeeperBriefer(Options(run_dir=tmp_path), None, lambda _: listener)
    following = asyncio.create_task(briefer.follow(session, "n1", "::1", observed.get, Path))

    async def change(*task_ids, container):
        for task_id in task_ids:
            if container:
                session.known[task_id] = Task(id=task_id, desired_state=TaskState.RUNNING)
                observed[task_id] = Observed(state=State.RUNNING, container_id=container)
            else:
                del session.known[task_id], observed[task_id]
            session.changed_tasks.add(task_id)
        with counting_lines() as lines:
            session.changes.notify()
            await asyncio.sleep(1)
        saved = load_briefing(tmp_path).tasks
        assert saved.keys() == session.known.keys()
        assert all(task.container_id == observed[id_].container_id for id_, task in saved.items())
        del lines["_encode.<locals>.<listcomp>"]  # The file is replaced as a whole.
        return lines

    await change("first", container="a")
    alone = await change("first", container="b")
    await change(*map(str, range(50)), container="b")
    assert_no_growth(alone, await change("first", container="c"), 50)
    assert_no_growth(alone, await change("7", container=""), 50)
    following.cancel()


def test_a_process_is_found_when_it_appears_without_a_report():
    task = Task(id="t", desired_state=TaskState.RUNNING)
    observed = {"t": Observed(state=State.CREATED, container_id="a")}
    stoppable = StoppableTasks(
        {}, {"t": task}.get, observed.get, lambda known: known.directory == "/proc/7"
    )
    assert stoppable.update(["t"], Path("/"))
    assert not stoppable.update([], Path("/"))
    observed["t"] = Observed(state=State.RUNNING, container_id="a", pid=7)
    assert stoppable.update([], Path("/"))
    assert stoppable.by_id["t"].is_visible
