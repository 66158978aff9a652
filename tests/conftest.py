"""What applies to all tests: time limits, skips with a reason, and which tests may run side by side."""

from __future__ import annotations

import gc
import os
import platform
import zlib
from collections.abc import Iterator

import pytest
from hypothesis import settings
from support.cluster import Cluster
from support.labs import clean_lab

from swarm import footprint

pytest_plugins = ["support.costs", "support.ci"]

EMULATED_SECONDS = 2400
"""Time limit of a test under emulation, where Python runs ten to twenty times slower."""

# On a busy machine any example may be slow, which is not a failure.
settings.register_profile("overswarm", deadline=None)
settings.load_profile("overswarm")


def pytest_report_header() -> str:
    return f"Python {platform.python_version()}"


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from modules and tests, which it would search again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        footprint.imported()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("kernel"):
            item.add_marker(pytest.mark.timeout(EMULATED_SECONDS))
        if os.geteuid() != 0 and _uses_namespaces(item):
            item.add_marker(pytest.mark.skip(reason="needs root: creates network namespaces"))
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(_group(item)))
    # The emulated machine takes longest. Tests with daemons mostly wait, so they run beside the others.
    items.sort(key=lambda item: (not item.get_closest_marker("kernel"), not _uses_namespaces(item)))


def _group(item: pytest.Item) -> str:
    """Return what runs in one worker: all tests that share a lab or an emulated machine, or else one file."""
    if item.get_closest_marker("kernel"):
        return "kernel"
    for shared in ("cluster", "joined", "guests"):
        if shared in getattr(item, "fixturenames", ()):
            return shared
    if item.nodeid.startswith("tests/sim/") and item.get_closest_marker("long"):
        # They come last and share nothing.
        return f"simulation{zlib.crc32(item.nodeid.encode()) % 16}"
    return item.path.as_posix()


def _uses_namespaces(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(name) for name in ("netns", "lab", "interop", "kernel"))


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """A cluster of real daemons that tests share: manager m1, workers w1 and w2, and w3 outside the cluster."""
    with clean_lab("main") as lab:
        lab.build(["m1", "w1", "w2", "w3"])
        lab.form(["m1", "w1", "w2"])
        yield Cluster(lab)
