"""How a node answers a query for its tasks' figures."""

import math
from pathlib import Path

import pytest

from agent import metrics
from agent.diagnostics import stats
from manager.rpc.diagnostics import MAX_QUESTION
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.errors import InvalidArgumentError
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
