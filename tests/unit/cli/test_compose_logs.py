"""How ``swarm compose logs`` sorts lines, and changes from the past ones to new ones."""

from __future__ import annotations

import pytest

from swarm.errors import SwarmError
from swarmctl.cli.compose import log_reader, merging
from swarmctl.cli.compose.log_reader import LogReader, _End, _time_text
from swarmctl.cli.compose.logs import _as_text
from swarmctl.cli.compose.merging import Line, Sorter

NOW = 100


def line(second, task, text, stream=1):
    return Line(_time_text(second * 10**9), task.encode(), stream, text.encode())


def texts(*batches):
    return [item.text.decode().strip() for batch in batches for item in batch]


@pytest.mark.parametrize("memory", [merging.MAX_HELD_BYTES, 400])
def test_lines_are_sorted_by_time_but_those_of_a_task_keep_their_order(monkeypatch, memory):
    monkeypatch.setattr(merging, "MAX_HELD_BYTES", memory)
    sorter = Sorter()
    for second, task in (2, "a"), (5, "a"), (4, "a"), (1, "b"), (3, "b"), (6, "b"), (0, "c"):
        sorter.add(line(second, task, f"{task}{second}\n"))
    assert len(sorter._runs) == (3 if memory == 400 else 0)
    assert texts(sorter.take()) == ["c0", "b1", "a2", "b3", "a5", "a4", "b6"]
    assert texts(sorter.take()) == []


def test_the_parts_of_a_line_are_joined_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(merging, "MAX_LINE", 6)
    sorter = Sorter()
    for text, stream in ("lo", 1), ("error\n", 2), ("ng\n", 1), ("too", 1), ("big", 1), ("end", 1):
        sorter.add(line(1, "a", text, stream))
    assert texts(sorter.take()) == ["error", "long", "toobig"]
    sorter.end_lines()
    assert texts(sorter.take()) == ["end"]


def test_a_line_cannot_control_the_terminal():
    assert _as_text(b"a\rb\x1b[2J\r") == b"a?b?[2J"
    assert _as_text(b"\x1b[31mred") == b"\x1b[31mred\x1b[0m"


@pytest.fixture
def reader(monkeypatch):
    """Return a function that creates a reader, which has received some past lines."""
    monkeypatch.setattr("time.time_ns", lambda: NOW * 10**9)
    monkeypatch.setattr(log_reader, "QUIET_SECONDS", 0)

    def create(*items, tail="all", until=None):
        created = LogReader(None, tail=tail, since=0, until=until)
        for item in items:
            created._unread.put((False, item))
        return created

    return create


def test_a_silent_node_holds_back_no_line_and_its_failure_comes_last(reader):
    logs = reader(line(2, "a", "two\n"), line(1, "b", "one\n"))
    batches = logs.past(waits=True)
    assert texts(next(batches)) == ["one", "two"]
    logs._unread.put((False, line(0, "c", "late")))
    logs._unread.put((False, _End(SwarmError("w1 is down"))))
    assert texts(next(batches)) == ["late"]
    with pytest.raises(SwarmError, match="w1 is down"):
        next(batches)


def test_lines_after_the_end_time_are_left_out(reader):
    logs = reader(line(1, "a", "one\n"), line(3, "a", "three\n"), until=2 * 10**9)
    assert texts(*logs.past(waits=False)) == ["one"]


@pytest.mark.parametrize(("tail", "others"), [("0", ["new"]), ("1", ["behind", "new"])])
def test_following_neither_repeats_nor_loses_lines(reader, tail, others):
    logs = reader(line(NOW - 2, "a", "shown\n"), tail=tail)
    assert texts(*logs.past(waits=False)) == ["shown"]
    for item in [
        (True, line(NOW - 2, "a", "shown\n")),
        (True, line(NOW - 1, "a", "next\n")),
        (True, line(NOW - 1, "b", "behind\n")),
        (False, line(NOW - 1, "b", "behind\n")),
        (False, line(1, "b", "late\n")),
        (True, line(NOW + 1, "b", "new\n")),
        (False, _End(None)),
        (True, _End(SwarmError("the leader has changed"))),
    ]:
        logs._unread.put(item)
    shown = []
    with pytest.raises(SwarmError, match=r"leader has changed; run this command again"):
        shown.extend(text for batch in logs.follow(list) for text in texts(batch))
    assert sorted(shown) == sorted(["late", "next", *others])
