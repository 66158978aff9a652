"""Trouble in the local agent must not count against its peers."""

from __future__ import annotations

import asyncio
import errno
import time
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from agent.dataplane import paths
from agent.dataplane.kernel import path_probe
from agent.dataplane.liveness import Liveness
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan.liveness_detector import LOST_AFTER, Path
from agent.dataplane.plan.liveness_probe import Origin
from agent.dataplane.worker import Worker
from agent.linux.nflog import PacketLog

PATH = Path(ip_address("192.0.2.2"), encrypted=False)


@pytest.fixture
def settings(tmp_path):
    return DataplaneSettings(vtep=ip_address("192.0.2.1"), run_dir=tmp_path)


@pytest.fixture
def liveness(settings):
    liveness = Liveness(settings, Worker(stall_changed=lambda: None))
    liveness._set_origins({PATH: [Origin(4096, bytes(4), bytes(6))]})
    return liveness


def test_an_agent_without_free_descriptors_suspects_nobody(liveness, monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(path_probe, "_open_socket", fail)
    detector = liveness._detector
    detector.used(PATH, 0)
    detector.answered(PATH, 0)
    for _ in range(2 * LOST_AFTER):
        liveness._send(detector.tick(detector.next_due()))
    assert liveness.unreachable(encrypted=False) == {}
    assert liveness.probes == 0


def test_lost_reports_raise_no_suspicion(liveness):
    errors = []

    def recv(_):
        raise errors.pop() if errors else BlockingIOError

    reports = liveness._reports[0] = PacketLog.__new__(PacketLog)
    reports._socket = SimpleNamespace(recv=recv)
    reports.has_gap = False
    detector = liveness._detector
    detector.used(PATH, 0)
    for has_overflows in (True, False):
        for _ in range(LOST_AFTER):
            detector.tick(detector.next_due())
            if has_overflows:
                errors.append(OSError(errno.ENOBUFS, "No buffer space available"))
            liveness._receive()
        assert liveness.failures == (0 if has_overflows else 1)


async def test_a_stall_does_not_use_up_the_time_for_an_answer(settings, liveness, monkeypatch):
    monkeypatch.setattr(paths, "ANSWER_TIME", 0.04)

    async def stall_and_answer():
        time.sleep(paths.ANSWER_TIME)  # noqa: ASYNC251
        await asyncio.sleep(0.001)
        liveness._detector.answered(PATH, time.monotonic())

    prober = paths.Paths(settings, Worker(stall_changed=lambda: None), liveness, adapt=None)
    answering, _ = await asyncio.gather(prober.answering([PATH.vtep]), stall_and_answer())
    assert answering == {PATH.vtep}
