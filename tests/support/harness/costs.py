"""A pytest plugin that reports the wall time and CPU time of each test file.

``--costs N`` prints the N largest, and ``--costs-file FILE`` also records those of each test.

CPU time is that of the test's process and its descendants, so it includes daemons and engines. It
leaves out processes that have lost their parent, such as ``conmon`` and its container. A shared lab
is charged to the file that starts it.
"""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

import pytest

TICKS = os.sysconf("SC_CLK_TCK")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including reaped ones."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        threads = list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:  # it has ended
        return 0
    own = sum(map(int, fields[11:15])) / TICKS  # utime, stime, cutime, cstime
    return own + sum(cpu_seconds(child) for thread in threads for child in _children(thread))


def _children(thread: Path) -> list[int]:
    try:
        return [int(word) for word in (thread / "children").read_text().split()]
    except OSError:
        return []


class Costs:
    """Measures in the process that runs a test, and adds up in the one that reports."""

    def __init__(self, shown: int, file: Path | None) -> None:
        self.shown = shown
        self.file = file
        self.test_wall: Counter[str] = Counter()
        self.wall: Counter[str] = Counter()
        self.cpu: Counter[str] = Counter()
        self.previous = 0.0

    def pytest_collection_finish(self) -> None:
        self.previous = cpu_seconds(os.getpid())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown":  # once for each test, because reading /proc is slow
            now = cpu_seconds(os.getpid())
            report.cpu = max(0, now - self.previous)  # an orphan takes its time with it
            self.previous = now
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        path = report.nodeid.partition("::")[0]
        self.wall[path] += report.duration
        self.cpu[path] += getattr(report, "cpu", 0)
        self.test_wall[report.nodeid] += report.duration
        if self.file and hasattr(report, "cpu"):
            wall = self.test_wall[report.nodeid]
            with self.file.open("a", encoding="utf-8") as file:
                file.write(f"{wall:.2f} {report.cpu:.2f} {report.nodeid}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("seconds of wall time and CPU time")
        rows = [(self.wall[path], cpu, path) for path, cpu in self.cpu.most_common(self.shown)]
        for wall, cpu, path in [*rows, (self.wall.total(), self.cpu.total(), "all files")]:
            terminalreporter.line(f"{wall:7.1f} {cpu:7.1f}  {path}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--costs", type=int, default=0, metavar="N", help="show the N test files that cost most"
    )
    parser.addoption(
        "--costs-file",
        type=Path,
        metavar="FILE",
        help="append the wall time, CPU time and name of each test to FILE",
    )


def pytest_configure(config: pytest.Config) -> None:
    shown, file = config.getoption("costs"), config.getoption("costs_file")
    if shown or file:
        is_worker = hasattr(config, "workerinput")
        config.pluginmanager.register(Costs(shown, None if is_worker else file))
