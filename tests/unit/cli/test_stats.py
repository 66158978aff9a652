"""The rows and the table of the ``stats`` commands."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from swarm.errors import UnavailableError
from swarm.model import (
    Annotations,
    ContainerStatus,
    NetworkAttachmentSpec,
    SlotState,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from swarm.reports.facts import Facts
from swarm.reports.stats import MAX_MEASURED, TaskStats
from swarmctl.cli.printing import stats as printing
from swarmctl.cli.printing.stats import Selected, StatsOptions, print_stats, table_lines
from swarmctl.diagnose.nodes import Answer
from swarmctl.stats import collect, figures

BUSY = TaskStats(
    cpu_cores=1.2345,
    cpu_limit=1.5,
    memory=129_400_000,
    memory_limit=8_345_000_000,
    received=999_600,
    sent=1234,
    read=0,
    written=56_700_000_000,
    pids=12,
)


class Nodes:
    """Nodes that give BUSY for every task, or an error."""

    limit = ""
    name = staticmethod(str)

    def __init__(self, **errors):
        self.errors = errors
        self.asked = []

    def ask(self, question, node_id, timeout):
        tasks = question.stats.containers
        self.asked.append((node_id, len(tasks)))
        if node_id in self.errors:
            return [Answer(node_id=node_id, node=node_id, error=self.errors[node_id])]
        facts = Facts(stats=tuple(replace(BUSY, task_id=task_id) for task_id in tasks))
        return [Answer(node_id=node_id, node=node_id, facts=facts)]


def task(slot, node="w1", state=TaskState.RUNNING, container="c" * 64, name="web", **fields):
    defaults = {"desired_state": TaskState.RUNNING, "slot_state": SlotState(restarts=slot)}
    return Task(
        id=f"{slot:025}",
        slot=slot,
        node_id=node,
        service_annotations=Annotations(name=name),
        status=TaskStatus(state=state, container=ContainerStatus(container_id=container)),
        **defaults | fields,
    )


def test_figures_have_dockers_units():
    assert figures(BUSY) == {
        "CPUPerc": "123.45%",
        "CPULimit": "150%",
        "CPUUsage": "123.45% / 150%",
        "MemUsage": "123.4MiB / 7.772GiB",
        "MemPerc": "1.55%",
        "NetIO": "1MB / 1.23kB",
        "BlockIO": "0B / 56.7GB",
        "PIDs": "12",
    }
    unlimited = figures(replace(BUSY, cpu_limit=0))
    assert (unlimited["CPUUsage"], unlimited["CPULimit"]) == ("123.45%", "none")
    assert figures(replace(BUSY, cpu_limit=None))["CPUUsage"] == "123.45% / unknown"


def test_a_node_without_an_answer_is_unknown_and_named():
    nodes = Nodes(
        d1="it runs a Docker engine, which cannot be queried",
        w2="it has not answered",
    )
    usage = collect(nodes, [task(1, "w2"), task(2, "d1"), task(3, slot_state=None)])
    for row in usage.rows[:2]:
        assert {row[field] for field in figures(BUSY)} == {"unknown"}
    assert [row["Restarts"] for row in usage.rows] == ["1", "2", "unknown"]
    assert [bool(row["Error"]) for row in usage.rows] == [True, True, False]
    assert usage.problems == [
        "no figures from d1: it runs a Docker engine, which cannot be queried",
        "no figures from w2: it has not answered",
    ]


@pytest.mark.parametrize("with_ended", [False, True])
def test_which_tasks_have_a_row(with_ended):
    stopped = {"desired_state": TaskState.SHUTDOWN}
    tasks = [
        task(10, state=TaskState.STARTING),
        task(2, **stopped),
        task(3, "", TaskState.PENDING, ""),
        task(4, state=TaskState.READY, **stopped),
        task(7, state=TaskState.STARTING, container="", **stopped),
        task(5, state=TaskState.FAILED, slot_state=None, **stopped),
        task(6, spec=TaskSpec(attachment=NetworkAttachmentSpec())),
        task(11, "w2", TaskState.COMPLETE, **stopped),
    ]
    nodes = Nodes()
    rows = collect(nodes, tasks, with_ended=with_ended).rows
    wanted = [("web.2", "12"), ("web.3", "--"), ("web.10", "12")] + [("web.11", "--")] * with_ended
    assert [(row["Name"], row["PIDs"]) for row in rows] == wanted
    assert nodes.asked == [("w1", 2)]


def test_a_full_node_gets_several_questions():
    nodes = Nodes()
    rows = collect(nodes, map(task, range(1, MAX_MEASURED + 2))).rows
    assert nodes.asked == [("w1", MAX_MEASURED), ("w1", 1)]
    assert {row["PIDs"] for row in rows} == {"12"}


def test_the_table_fits_its_terminal():
    tasks = [task(12, "cloud-frankfurt-07\x1b[2J", name="a-project_a-long-service")]
    rows = collect(Nodes(), tasks).rows
    narrow = table_lines(rows, 100)
    assert max(map(len, narrow)) <= 100
    assert [" ".join(line.split()) for line in narrow[-2:]] == [
        "a-project_a-long-service.12 cloud-frankfurt-07?[2J 123.45% / 123.4MiB / 1MB / 12",
        "150% 7.772GiB 1.23kB",
    ]
    assert table_lines(collect(Nodes(), [task(1, "worker-1", name="shop_web")]).rows, 80) == [
        "NAME        NODE      CPU %/LIMIT   MEM USAGE/LIMIT    NET I/O     RESTARTS",
        "shop_web.1  worker-1  123.45%/150%  123.4MiB/7.772GiB  1MB/1.23kB  1",
    ]
    wide = table_lines(rows, 200)
    assert wide[0].endswith("MEM %  NET I/O       BLOCK I/O    PIDS  RESTARTS")
    assert wide[1].startswith("a-project_a-long-service.12  cloud-frankfurt-07?[2J  123.45% / ")


def test_a_live_table_keeps_its_headings_on_the_screen():
    rows = collect(Nodes(), map(task, range(1, 5))).rows
    whole = table_lines(rows, 200)
    assert table_lines(rows, 200, 5) == whole
    more = "… 4 tasks in all; --no-stream lists them"
    assert table_lines(rows, 200, 4) == [*whole[:3], more]
    assert table_lines(rows, 200, -1) == [*whole[:2], more]


def test_the_stream_outlasts_an_outage_and_warns_once(monkeypatch, capsys):
    monkeypatch.setattr("swarm.client.connect", contextlib.nullcontext)
    monkeypatch.setattr("swarmctl.diagnose.nodes.Nodes", lambda _: Nodes())
    monkeypatch.setattr(printing, "REFRESH_SECONDS", 0)
    outage = UnavailableError("there is no leader")
    rounds = [[task(1)], outage, outage, [task(2)], KeyboardInterrupt()]

    def select(_):
        if isinstance(result := rounds.pop(0), BaseException):
            raise result
        return Selected(result)

    with pytest.raises(KeyboardInterrupt):
        print_stats(None, select, StatsOptions(form="{{.Name}} {{.ID}}"))
    output = capsys.readouterr()
    assert output.out == "web.1 cccccccccccc\nweb.2 cccccccccccc\n"
    assert output.err == "Warning: there is no leader\n"
    rounds = [[task(1)], outage]
    print_stats(None, select, StatsOptions(form="{{.ID}}", no_stream=True, no_trunc=True))
    assert capsys.readouterr().out == "c" * 64 + "\n"
    with pytest.raises(UnavailableError):
        print_stats(None, select, StatsOptions())
