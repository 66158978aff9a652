"""How a node answers a query for its tasks' figures."""

import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent import metrics
from agent.diagnostics import stats
from agent.diagnostics.processes import containers_of
from manager.rpc.diagnostics import MAX_QUESTION
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.errors import InvalidArgumentError
from swarm.linux.cgroup_usage import ContainerCgroups
from swarm.model import Task
from swarm.reports.facts import Question
from swarm.reports.stats import MAX_INTERVAL, MAX_MEASURED, StatsQuestion, TaskStats


def containers(count):
    return {f"{number:064}": f"{number:064}" for number in range(count)}


async def test_the_largest_question_is_relayed_and_answered():
    question = StatsQuestion(containers=containers(MAX_MEASURED))
    assert codec.encode(Question(stats=question)).ByteSize() <= MAX_QUESTION
    assert await stats.answer_stats(question, None) == (), "none of them has a process"


@pytest.mark.parametrize(
    "question",
    [
        StatsQuestion(containers=containers(MAX_MEASURED + 1)),
        *(StatsQuestion(interval=interval) for interval in (-1, MAX_INTERVAL + 1, math.nan)),
    ],
)
async def test_limits(question):
    with pytest.raises(InvalidArgumentError):
        await stats.answer_stats(question, None)


def test_a_containers_processes_include_nested_ones_but_not_its_monitor():
    outer, inner = "a" * 64, "b" * 64
    assert containers_of(f"0::/docker/{outer}/docker/{inner}\n") == {outer, inner}
    assert containers_of(f"0::/machine.slice/libpod-conmon-{outer}.scope\n") == set()


@pytest.mark.parametrize(("now", "interval", "cores"), [(7, 1, 0.5), (1, 1, None), (7, 0, None)])
def test_the_cpu_load_needs_an_interval_without_a_restart(monkeypatch, now, interval, cores):
    cgroups = ContainerCgroups("", "c")
    monkeypatch.setattr(cgroups, "cpu_seconds", lambda: now)
    monkeypatch.setattr(cgroups, "memory_limit", lambda: 2**63)
    monkeypatch.setattr(stats, "time", SimpleNamespace(monotonic=lambda: 104))
    start = stats._Start(Path("/proc/thread-self"), cgroups, cpu_seconds=5, time=100)
    figures = stats._finish("t", start, (), 4096, has_interval=interval > 0)
    assert (figures.cpu_cores, figures.memory_limit, figures.memory) == (cores, 4096, None)


def test_zero_and_unknown_stay_apart():
    figures = TaskStats(task_id="t", cpu_seconds=0, received=0)
    message = pb.TaskStats.FromString(codec.dumps(figures))
    assert codec.decode(TaskStats, message) == figures
    families = metrics._tasks([Task(id="t")], [figures])
    assert {sample.name: sample.value for family in families for sample in family.samples} == {
        "overswarm_task_cpu_seconds_total": 0,
        "overswarm_task_received_bytes_total": 0,
    }


def test_traffic_is_that_of_the_containers_networks(tmp_path):
    for directory in ("ns", "net"):
        (tmp_path / directory).mkdir()
    (tmp_path / "ns/net").touch()
    sizes = {"lo": 1, "eth0": 2, "ingress0": 4, "gw0": 8, "lan": 16, "wg0": 32}
    lines = [f"{name}: {size}{' 0' * 7} {size * 100}{' 0' * 7}" for name, size in sizes.items()]
    (tmp_path / "net/dev").write_text("\n".join(["", "", *lines]))
    assert stats._traffic(tmp_path, {"lan"}) == (30, 3000)
    assert stats._traffic(Path("/proc/thread-self"), ()) is None, "the host's network"
