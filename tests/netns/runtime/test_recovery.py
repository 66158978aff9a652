"""Containers survive a restart of the agent, and the death of a monitor is noticed."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from agent.runtime.bundle import Bundle
from agent.runtime.runtime import Runtime
from agent.runtime.spec import Container, ContainerSpec, State
from swarm.errors import NotFoundError
from swarm.linux import libc

MakeSpec = Callable[..., ContainerSpec]


def monitor_of(container: Container) -> int:
    container = Path(container.netns_path).parents[1] / "containers" / container.spec.id
    return int((container / "conmon.pid").read_text())


async def end_of(pid: int, number: int) -> None:
    """Send a signal to a process and wait until it has ended, without touching it otherwise."""
    process = libc.pidfd_open(pid)
    ended = asyncio.Event()
    asyncio.get_running_loop().add_reader(process, ended.set)
    libc.pidfd_send_signal(process, number)
    await asyncio.wait_for(ended.wait(), 10)
    asyncio.get_running_loop().remove_reader(process)
    os.close(process)


async def test_removal_waits_for_the_monitor_to_write_its_last_file(
    runtime: Runtime, make_spec: MakeSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = make_spec("true")
    monitor = monitor_of(await runtime.create(spec))
    remove, had_exit_file = Bundle.remove, []

    def look_and_remove(self: Bundle) -> None:
        had_exit_file.append((self.path / "exit").exists())
        remove(self)

    monkeypatch.setattr(Bundle, "remove", look_and_remove)
    os.kill(monitor, signal.SIGSTOP)
    removal = asyncio.ensure_future(runtime.remove(spec.id))
    await asyncio.wait([removal], timeout=0.5)
    os.kill(monitor, signal.SIGCONT)
    await removal
    assert had_exit_file == [True]


async def test_a_frozen_monitor_does_not_prevent_the_removal(
    runtime: Runtime, make_spec: MakeSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.runtime.runtime.MONITOR_TIMEOUT", 0.01)
    spec = make_spec("true")
    monitor = monitor_of(await runtime.create(spec))
    os.kill(monitor, signal.SIGSTOP)
    try:
        with capture_logs() as logs:
            await runtime.remove(spec.id)
    finally:
        await end_of(monitor, signal.SIGKILL)
    assert "container.monitor_stuck" in [entry["event"] for entry in logs]
    assert runtime.list() == ()


async def test_running_workload_is_found_again_and_usable(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec(
        "sh",
        "-c",
        "echo before; read line; echo $line; exit 5",
        stdin_open=True,
        labels={"a": "b"},
        networks=("n1",),
    )
    await node.runtime.create(spec)
    before = await node.runtime.start(spec.id)
    await node.crash()
    again = type(node)(tmp_path)
    runtime = await again.up()
    (found,) = runtime.list()
    assert found.state is State.RUNNING
    assert (found.pid, found.netns_path) == (before.pid, before.netns_path)
    assert (found.spec.labels, found.spec.networks) == ({"a": "b"}, ("n1",))
    async with await runtime.attach(spec.id) as session:
        await session.write_stdin(b"after\n")
        assert b"".join([data async for _, data in session]).endswith(b"after\n")
        assert session.exit_code == 5
    assert [e.data async for e in runtime.logs(spec.id)] == [b"before\n", b"after\n"]
    await again.settled.wait()
    assert [w.exit_code for w in again.ended] == [5]
    await again.crash()


async def test_created_workload_is_found_again_and_can_be_started(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec("echo", "hello")
    await node.runtime.create(spec)
    await node.crash()
    again = type(node)(tmp_path)
    runtime = await again.up()
    assert runtime.get(spec.id).state is State.CREATED
    await runtime.start(spec.id)
    assert await runtime.wait(spec.id) == 0
    await again.crash()


async def test_end_while_the_agent_was_away_is_reported_once(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec("sh", "-c", "echo bye; exit 6")
    await node.runtime.create(spec)
    await node.crash()
    bystander = Runtime(tmp_path)
    await bystander.recover()
    await bystander.start(spec.id)
    await bystander.wait(spec.id)

    second = type(node)(tmp_path)
    await second.up()
    await second.settled.wait()
    (ended,) = second.ended
    assert (ended.state, ended.exit_code) == (State.EXITED, 6)
    await second.runtime.remove(spec.id)
    await second.crash()


async def test_settled_workload_is_not_reported_again(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec("true")
    await node.runtime.create(spec)
    await node.runtime.start(spec.id)
    while node.runtime.get(spec.id).netns_path:  # noqa: ASYNC110  # only the outside is looked at
        await asyncio.sleep(0.01)
    await node.crash()
    again = type(node)(tmp_path)
    runtime = await again.up()
    assert runtime.get(spec.id).state is State.EXITED
    assert runtime.get(spec.id).netns_path == ""
    await runtime.remove(spec.id)
    assert again.ended == []
    await again.crash()


async def test_kill_of_the_monitor_is_noticed_and_takes_the_command_along(
    node: Any, make_spec: MakeSpec
) -> None:
    spec = make_spec("sleep", "600")
    await node.runtime.create(spec)
    container = await node.runtime.start(spec.id)
    command = libc.pidfd_open(container.pid)
    session = await node.runtime.attach(spec.id)
    os.kill(monitor_of(container), signal.SIGKILL)
    assert await node.runtime.wait(spec.id) == 137
    await node.settled.wait()
    assert [w.state for w in node.ended] == [State.DEAD]
    ended = asyncio.Event()
    asyncio.get_running_loop().add_reader(command, ended.set)
    await asyncio.wait_for(ended.wait(), 10)
    asyncio.get_running_loop().remove_reader(command)
    os.close(command)
    async with session:
        assert [each async for each in session] == []
    assert session.exit_code == 137
    await node.runtime.remove(spec.id)


async def test_kill_of_the_monitor_while_the_agent_was_away_is_found(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec("sleep", "600")
    await node.runtime.create(spec)
    container = await node.runtime.start(spec.id)
    await node.crash()
    await end_of(monitor_of(container), signal.SIGKILL)
    again = type(node)(tmp_path)
    runtime = await again.up()
    assert runtime.get(spec.id).state is State.DEAD
    await again.settled.wait()
    assert [w.exit_code for w in again.ended] == [137]
    await again.crash()


async def test_half_created_workload_is_cleaned_up(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec("true")
    directory = tmp_path / "containers" / spec.id
    Bundle(directory).write(spec, tmp_path / "netns")
    again = Runtime(tmp_path)
    assert await again.recover() == ()
    assert not directory.exists()


async def test_unreadable_workload_does_not_hide_the_others(
    node: Any, make_spec: MakeSpec, tmp_path: Path
) -> None:
    spec = make_spec("true")
    await node.runtime.create(spec)
    broken = tmp_path / "containers" / "broken"
    broken.mkdir()
    (broken / "spec.json").write_text("{")
    again = Runtime(tmp_path)
    assert [w.spec.id for w in await again.recover()] == [spec.id]
    (broken / "spec.json").unlink()
    broken.rmdir()


AGENT = """
import asyncio, sys
from pathlib import Path
from agent.runtime.runtime import Runtime
from agent.runtime.spec import ContainerSpec

async def main():
    runtime = Runtime(Path(sys.argv[1]))
    async with asyncio.TaskGroup() as group:
        group.create_task(runtime.run())
        spec = ContainerSpec(id="ab" * 32, name="survivor", created_at=1.0, stdin_open=True,
            argv=("sh", "-c", "read line; echo got $line"))
        await runtime.create(spec)
        await runtime.start(spec.id)
        print("up", file=sys.stderr, flush=True)
        await asyncio.sleep(600)

asyncio.run(main())
"""


async def test_workload_survives_kill_9_of_the_agent_process(node: Any, tmp_path: Path) -> None:
    agent = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        AGENT,
        str(tmp_path),
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        cwd=Path(__file__).parents[3],
        start_new_session=True,
    )
    assert agent.stderr is not None
    assert await agent.stderr.readline() == b"up\n"
    os.killpg(agent.pid, signal.SIGKILL)
    await agent.communicate()
    await node.runtime.recover()
    async with await node.runtime.attach("survivor") as session:
        await session.write_stdin(b"it\n")
        assert [data async for _, data in session] == [b"got it\n"]
    assert session.exit_code == 0
    await node.runtime.remove("survivor")
    with pytest.raises(NotFoundError):
        node.runtime.get("survivor")
