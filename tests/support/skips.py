"""A pytest plugin: in CI, a skipped test has failed, unless its reason is listed here."""

from __future__ import annotations

import os

import pytest

ALLOWED = (
    # The test shows the refusal of encrypted networks on a kernel without ESP; most kernels have it.
    "this kernel has ESP",
)


def _forbid(report: pytest.TestReport | pytest.CollectReport) -> None:
    if not report.skipped or not os.environ.get("CI"):
        return
    expected_failure = vars(report).pop("wasxfail", None) is not None
    reason = "xfail" if expected_failure else report.longrepr[2].removeprefix("Skipped: ")
    if reason not in ALLOWED:
        report.outcome = "failed"
        report.longrepr = f"skipped in CI, and not listed in tests/support/skips.py: {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    report = yield
    _forbid(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    report = yield
    _forbid(report)
    return report
