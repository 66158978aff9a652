"""The keeper knows every task, although only those that change are described again."""

import asyncio
from pathlib import Path

from support.harness.work import counting_lines
from support.samples.networks import FakeSession

from agent.config import Options
from agent.keeper.order_files import load_briefing
from agent.member.stop_orders import KeeperBriefer
from agent.runtime.spec import State
from agent.tasks.container import Observed
from swarm.model import Task, TaskState


async def test_a_change_describes_and_encodes_one_task(tmp_path, virtual_clock):
    session, observed = FakeSession([], has_all_tasks=True), {}
    session.up.set()
    briefer = KeeperBriefer(Options(run_dir=tmp_path), None)
    following = asyncio.create_task(briefer.follow(session, "n1", "::1", observed.copy, Path))

    async def change(*task_ids, container):
        for task_id in task_ids:
            session.known[task_id] = Task(id=task_id, desired_state=TaskState.RUNNING)
            observed[task_id] = Observed(state=State.RUNNING, container_id=container)
        with counting_lines() as lines:
            session.changes.notify()
            await asyncio.sleep(1)
        saved = load_briefing(tmp_path).tasks
        assert saved.keys() == session.known.keys()
        assert all(task.container_id == observed[id_].container_id for id_, task in saved.items())
        return lines["stop_grace_of"], lines["StoppableTask.encoded"]

    alone = await change("first", container="a")
    assert all(alone)
    await change(*map(str, range(50)), container="b")
    assert await change("first", container="c") == alone
    del session.known["7"]
    assert await change(container="") == (0, 0)
    following.cancel()
