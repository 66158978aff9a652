"""Shared test configuration: time limits and grouping for parallel runs."""

from __future__ import annotations

import contextlib
import fcntl
import gc
import platform
import zlib
from collections.abc import Iterator

import pytest
from support.harness.examples import register_profiles
from support.harness.ports import private_ports
from support.harness.requirements import uses_namespaces
from support.lab.cluster import Cluster
from support.lab.labs import ForkingLab, clean_lab

from swarm.process import footprint

pytest_plugins = [
    "support.disk_watch.plugin",
    "support.harness.costs",
    "support.harness.ci",
    "support.harness.requirements",
]

EMULATED_SECONDS = 4 * 3600
"""Time limit of all tests under emulation together, because the first one waits for the others.

The emulated machine has limits of its own, for each test and for silence.
"""

SHARED_LABS = ("cluster", "joined", "guests", "shared_engines")
"""Fixtures that tests in several files share."""

LONGEST = (
    *("kernel", "package", "cluster", "tests/conformance/test_scenarios.py", "joined"),
    *("tests/endurance/test_endurance.py", "tests/conformance/test_outcomes.py"),
    *("tests/lab/test_application.py", "tests/hosts/test_systemd.py"),
    *("tests/interop/test_migrate.py", "tests/interop/test_migrate_random.py"),
    *("tests/lab/test_task_containers.py", "tests/lab/test_standby_schedulers.py"),
    *("tests/lab/test_upgrade.py", "tests/lab/test_managers.py", "tests/lab/test_gossip.py"),
)
"""The groups of tests that start first, so that no worker ends long after the others.

``test_systemd.py`` comes late enough to find the packages built.
"""

_FAILURES = pytest.StashKey[int]()

register_profiles()
ForkingLab.forks_daemons = True


def pytest_report_header() -> str:
    return f"Python {platform.python_version()}"


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude modules and tests from garbage collection, to avoid scanning them repeatedly."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        footprint.imported()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Let workers import a module in turn. In a new clone, each would compile it otherwise."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        with contextlib.suppress(OSError):  # not every file system has locks
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("kernel"):
            item.add_marker(pytest.mark.timeout(EMULATED_SECONDS))
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(_default_group(item)))
    # Tests with daemons mostly wait, so the others fill the gaps at the end. A group's tests run in
    # a row.
    groups = [*LONGEST, *map(_group, sorted(items, key=lambda item: not uses_namespaces(item)))]
    ranks = {group: rank for rank, group in enumerate(dict.fromkeys(groups))}
    items.sort(key=lambda item: ranks[_group(item)])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None):
    """Stop a shared lab after its last test, or after a failure that may have broken it."""
    try:
        return (yield)
    finally:
        failed = item.session.testsfailed > item.stash.get(_FAILURES, 0)
        if nextitem and uses_namespaces(item) and (failed or _group(nextitem) != _group(item)):
            item.session._setupstate.teardown_exact(None)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_FAILURES] = item.session.testsfailed


def _group(item: pytest.Item) -> str:
    return item.get_closest_marker("xdist_group").args[0]


def _default_group(item: pytest.Item) -> str:
    """Return a test's scheduling group: its shared lab or emulated machine, or else its file."""
    if item.get_closest_marker("kernel"):
        return "kernel"
    if uses_namespaces(item):
        for name, definitions in item._fixtureinfo.name2fixturedefs.items():
            if name in SHARED_LABS and definitions[-1].scope == "session":
                return name
    if item.nodeid.startswith("tests/sim/") and item.get_closest_marker("long"):
        # They come last and share nothing.
        return f"simulation{zlib.crc32(item.nodeid.encode()) % 16}"
    return item.nodeid.partition("::")[0]


@pytest.fixture
def own_ports() -> Iterator[None]:
    """Isolate the test's ports, so that no other test can take one that it has released.

    This also protects the same port number in other protocols.
    """
    with private_ports():
        yield


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """A shared cluster of real daemons: manager m1, workers w1 and w2, and non-member w3.

    A test removes what it has created. One that leaves a daemon stopped, or a setting of a host or
    the swarm changed, needs a ``clean_lab`` of its own.
    """
    with clean_lab("main") as lab:
        lab.build(["m1", "w1", "w2", "w3"])
        lab.form(["m1", "w1", "w2"])
        yield Cluster(lab)
