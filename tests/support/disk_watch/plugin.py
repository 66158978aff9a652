"""A pytest plugin that fails the test after which ``watch`` has recorded a call."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator

import pytest

from support.disk_watch import watch

_REPORT = pytest.StashKey[object]()


def pytest_configure(config: pytest.Config) -> None:
    report = config.stash[_REPORT] = tempfile.NamedTemporaryFile(prefix="disk-calls-")  # noqa: SIM115
    config.add_cleanup(report.close)
    os.environ[watch.REPORT_VARIABLE] = report.name
    watch.watch_syncs()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    yield
    if calls := item.config.stash[_REPORT].read().decode():
        advice = "Use swarm.util.disk for these calls, which can wait for a disk"
        pytest.fail(f"{advice}:\n{calls}", pytrace=False)
