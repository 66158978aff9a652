"""A pytest plugin for CI that fails skipped tests unless their reason is listed here.

``--failures`` lists the tests to rerun. In CI, each failure is also printed as it occurs.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarm.linux.capabilities import missing_privileges

ALLOWED = (
    # The test shows the refusal of encrypted networks on a kernel without ESP; most kernels have
    # it.
    "this kernel has ESP",
)

MAX_CAUSE = 900


def _forbid(report: pytest.TestReport | pytest.CollectReport, config: pytest.Config) -> None:
    if not report.skipped or not os.environ.get("CI"):
        return
    expected_failure = vars(report).pop("wasxfail", None) is not None
    reason = "xfail" if expected_failure else report.longrepr[2].removeprefix("Skipped: ")
    is_intended = config.getoption("unprivileged") and reason == missing_privileges()
    if reason not in ALLOWED and not is_intended:
        report.outcome = "failed"
        report.longrepr = f"skipped in CI, and not listed in tests/support/harness/ci.py: {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item):
    report = yield
    _forbid(report, item.config)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector):
    report = yield
    _forbid(report, collector.config)
    return report


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--unprivileged", action="store_true", help="in CI, let tests skip for lack of privileges"
    )
    parser.addoption(
        "--failures",
        type=Path,
        metavar="FILE",
        help="if all tests ran, list the failed ones in FILE",
    )


class _EarlyFailures:
    """Prints a failure at once, so that a run of an hour need not end before it can be fixed."""

    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._terminal.write(f"\nfailure: {report.nodeid}: {_cause(report)}\n", flush=True)


def pytest_sessionstart(session: pytest.Session) -> None:
    plugins = session.config.pluginmanager
    if os.environ.get("CI") and (terminal := plugins.get_plugin("terminalreporter")):
        plugins.register(_EarlyFailures(terminal))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    path = terminalreporter.config.getoption("failures")
    if path and exitstatus == pytest.ExitCode.TESTS_FAILED:
        stats = terminalreporter.stats
        failed = {each.nodeid: each for kind in ("failed", "error") for each in stats.get(kind, ())}
        path.write_text("".join(f"{name}\n" for name in sorted(failed)))
        for name, report in sorted(failed.items()):
            terminalreporter.write_line(f"cause: {name}: {_cause(report)}")


def _cause(report: pytest.TestReport) -> str:
    """Return a failure in one line, for the end of a log that is too long to read."""
    lines = report.longreprtext.splitlines()
    marked = [line for line in lines if line.startswith(("> ", "E "))] or lines
    return " ".join(" ".join(marked).split())[:MAX_CAUSE]
