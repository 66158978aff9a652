"""Stopping a process without its container engine."""

import asyncio
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from support.harness.work import counting_lines

from agent.linux.init_process import InitProcess
from agent.runtime.watcher import ContainerWatcher


@pytest.mark.parametrize(
    ("stop_signal", "grace", "ended_by"),
    [
        ("", 60, signal.SIGTERM),
        ("usr1", 60, signal.SIGUSR1),
        ("14", 60, signal.SIGALRM),
        ("SIGRTMIN+3", 60, signal.SIGRTMIN + 3),
        ("SIGWINCH", 0.01, signal.SIGKILL),
    ],
)
async def test_a_process_gets_its_stop_signal_and_is_then_killed(stop_signal, grace, ended_by):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:  # noqa: ASYNC220
        with closing(InitProcess.open(Path(f"/proc/{child.pid}"), "")) as process:
            assert not process.has_ended()
            assert await process.stop(stop_signal, grace)  # although it has not been reaped
        assert child.wait() == -ended_by


@pytest.mark.parametrize("container_id", ["", "c", "0" * 64])
def test_no_other_container_is_found(container_id):
    assert InitProcess.find(container_id) is None


async def test_a_running_process_is_not_polled_and_its_exit_is_noticed(monkeypatch):
    monkeypatch.setattr("agent.runtime.watcher.LOOK_INTERVAL", 0.001)
    child = await asyncio.create_subprocess_exec("cat", stdin=subprocess.PIPE)
    watcher = ContainerWatcher()
    await watcher.track("", Path(f"/proc/{child.pid}"))
    ended = asyncio.create_task(watcher.found_ended(lambda: ""))
    with counting_lines() as lines:
        await asyncio.sleep(0.05)
    assert not lines["InitProcess.has_ended"]
    assert not ended.done()
    await child.communicate(b"\n")
    await ended
    watcher.forget("")


@pytest.mark.parametrize(
    ("processes", "is_gone"),
    [({1: "dockerd"}, True), ({1: "init"}, False), ({1: "dockerd", 7: "httpd"}, False)],
)
def test_a_missing_process_has_ended_only_if_docker_is_visible(tmp_path, processes, is_gone):
    for pid, name in processes.items():
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/comm").write_text(f"{name}\n")
    assert InitProcess.is_gone(tmp_path / "7", "0" * 64) is is_gone
