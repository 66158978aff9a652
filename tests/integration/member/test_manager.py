"""Supervising the manager process, with small scripts in its place."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from support.waiting import until
from unit.member.test_restored_manager import credentials

from agent.lifecycle import processes
from agent.member import manager as module
from agent.member.manager import ManagerProcess
from swarm.contract import CERTIFICATES
from swarm.errors import DeadlineError, HostError
from swarm.identity.keystore import KeyStore
from swarm.process.notify import Notifier

NOTIFY = (
    "import os, socket, sys, time\n"
    "def say(text):\n"
    "    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:\n"
    "        s.sendto(text.encode(), os.environ['NOTIFY_SOCKET'])\n"
)


def _program(tmp_path: Path, body: str) -> list[str]:
    path = tmp_path / "manager.py"
    path.write_text(NOTIFY + body)
    return [sys.executable, str(path)]


def _make(tmp_path: Path, body: str) -> ManagerProcess:
    return ManagerProcess(
        state_dir=tmp_path,
        run_dir=tmp_path,
        command=_program(tmp_path, body),
        configure=lambda: asyncio.sleep(0),
    )


@contextlib.asynccontextmanager
async def _running(manager: ManagerProcess) -> AsyncIterator[asyncio.Task[None]]:
    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        task = group.create_task(manager.run())
        yield task
        task.cancel()


async def test_process_reports_ready_and_ends_with_run(tmp_path: Path) -> None:
    manager = _make(tmp_path, "say('READY=1\\nSTATUS=serving')\ntime.sleep(60)\n")
    async with _running(manager) as task:
        await manager.ready(10)
        pid = manager.pid
        assert manager.status == "serving"
        task.cancel()
        await asyncio.wait({task})
    assert pid is not None
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    assert not (tmp_path / "manager.pid").exists()


async def test_failed_start_reports_the_status_of_the_process(tmp_path: Path) -> None:
    manager = _make(tmp_path, "say('STATUS=port 2377 is taken')\nsys.exit(1)\n")
    async with _running(manager):
        with pytest.raises(HostError, match="port 2377 is taken"):
            await manager.ready(10)


async def test_process_that_never_gets_ready(tmp_path: Path) -> None:
    manager = _make(tmp_path, "say('STATUS=replaying the log')\ntime.sleep(60)\n")
    async with _running(manager):
        while not manager.status:  # noqa: ASYNC110  # nothing announces a status
            await asyncio.sleep(0.01)
        with pytest.raises(DeadlineError, match="replaying the log"):
            await manager.ready(0.01)


async def test_killed_process_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "BACKOFF_BASE", 0.01)
    manager = _make(tmp_path, "say('READY=1')\ntime.sleep(60)\n")
    async with _running(manager):
        await manager.ready(10)
        first = manager.pid
        assert first is not None
        os.kill(first, signal.SIGKILL)
        await until(lambda: manager.pid not in {None, first})
        await manager.ready(10)


async def test_process_that_ignores_sigterm_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "STOP_TIMEOUT", 0.1)
    body = (
        "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nsay('READY=1')\n"
        "time.sleep(60)\n"
    )
    manager = _make(tmp_path, body)
    async with _running(manager):
        await manager.ready(10)
        pid = manager.pid
    assert pid is not None
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_manager_of_an_earlier_agent_is_adopted(tmp_path: Path) -> None:
    argv = _program(tmp_path, "time.sleep(60)\n")
    orphan = processes.start(argv, tmp_path / "manager.pid")
    manager = ManagerProcess(
        state_dir=tmp_path, run_dir=tmp_path, command=argv, configure=lambda: asyncio.sleep(0)
    )
    async with _running(manager):
        await manager.ready(10)
        assert manager.pid == orphan.pid
    assert await processes.wait(orphan, tmp_path / "manager.pid") == -signal.SIGTERM


async def test_other_process_with_the_same_pid_is_not_adopted(tmp_path: Path) -> None:
    """The pid file may be from before a reboot."""
    (tmp_path / "manager.pid").write_text(json.dumps({"pid": os.getpid(), "started": "1"}))
    manager = _make(tmp_path, "say('READY=1')\ntime.sleep(60)\n")
    async with _running(manager):
        await manager.ready(10)
        assert manager.pid not in {None, os.getpid()}


async def test_locked_manager_is_restarted_only_with_its_key(tmp_path: Path) -> None:
    body = (
        "if '--unlock' not in sys.argv:\n    sys.exit(3)\n"
        "say('READY=1\\nSTATUS=' + sys.stdin.readline().strip())\ntime.sleep(60)\n"
    )
    manager = _make(tmp_path, body)
    async with _running(manager):
        with pytest.raises(HostError):
            await manager.ready(10)
        assert manager.locked
        manager.unlock("SWMKEY-1-x")
        await manager.ready(10)
        assert manager.status == "SWMKEY-1-x"


async def test_a_manager_with_an_encrypted_key_is_locked_from_the_start(tmp_path: Path) -> None:
    """A process that takes its time to find the lock must not seem unlocked meanwhile."""
    KeyStore(tmp_path / CERTIFICATES).save(credentials(), bytes(32))
    manager = _make(tmp_path, "if '--unlock' in sys.argv:\n    say('READY=1')\ntime.sleep(60)\n")
    async with _running(manager):
        await manager.lock_checked()
        assert (manager.locked, manager.is_starting, manager.pid) == (True, False, None)
        assert "swarm unlock" in manager.problem
        manager.unlock("SWMKEY-1-x")
        assert manager.is_starting
        await manager.started(10)
        assert (manager.locked, manager.is_starting, manager.problem) == (False, False, "")


async def test_the_cause_of_a_failure_is_known_until_a_manager_serves_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BACKOFF_BASE", 0.01)
    body = (
        f"if not os.path.exists({str(tmp_path / 'failed')!r}):\n"
        "    say('READY=1\\nSTATUS=serving')\n"
        "    say('STATUS=the disk is full\\nERRNO=5')\n"
        "time.sleep(60)\n"
    )
    manager = _make(tmp_path, body)
    async with _running(manager):
        await until(lambda: manager.problem == "the disk is full")
        (tmp_path / "failed").touch()
        first = await until(lambda: manager.pid)
        os.kill(first, signal.SIGKILL)
        await until(lambda: manager.pid not in {None, first})
        assert manager.problem == "the disk is full"
        Notifier(str(tmp_path / "manager.notify")).ready()
        await manager.ready(10)
        assert manager.problem == ""
