"""Network namespace fixtures that need no holder process and leave nothing behind."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.namespaces.balanced import Nodes
from support.namespaces.overlay import Overlay, network_of

from swarm.linux import libc

NewNetns = Callable[[], str]

ONLY_FAST = frozenset({"fastpath", "test_fast_path", "test_crash", "test_repair", "test_scale"})
"""Folders and files that run only with the fast path: they test it, or are slow and send little."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = os.path.dirname(__file__)  # noqa: PTH120  # items of other folders pass here too
    for item in items:
        if str(item.path).startswith(here):
            item.add_marker(pytest.mark.netns)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run data plane and balancer tests with the fast path, and again without it.

    The second run is ``long`` for the tests of ``make test``, and ``release`` for the others.
    """
    path = metafunc.definition.path
    if "fast_path" in metafunc.fixturenames and ONLY_FAST.isdisjoint({path.stem, path.parent.name}):
        is_long = metafunc.definition.get_closest_marker("long")
        mark = pytest.mark.release if is_long else pytest.mark.long
        ordinary = pytest.param(False, id="ordinary", marks=mark)
        metafunc.parametrize("fast_path", [pytest.param(True, id="fast"), ordinary])


@pytest.fixture
def fast_path() -> bool:
    return True


@pytest.fixture
def new_netns() -> Iterator[NewNetns]:
    """Return a function that makes a namespace and returns a path to it."""
    descriptors: list[int] = []

    def make() -> str:
        def work() -> None:
            libc.unshare(libc.CLONE_NEWNET)
            Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # a new namespace inherits it
            descriptors.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY))

        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
        return f"/proc/{os.getpid()}/fd/{descriptors[-1]}"

    yield make
    for descriptor in descriptors:
        os.close(descriptor)


@pytest.fixture
def netns(new_netns: NewNetns) -> str:
    """Return a path to a fresh network namespace, ``lo`` down."""
    return new_netns()


@pytest.fixture
def repairs() -> bool:
    """Whether the data planes of ``nodes`` check and repair the kernel in the background."""
    return True


@pytest.fixture
def nodes(tmp_path: Path, fast_path: bool, repairs: bool) -> Iterator[Nodes]:
    """Two nodes with data plane and balancer, and one network with 10.0.1.0/24 and fd00:1::/64."""
    directory = tmp_path / "w"
    directory.mkdir()
    world = Overlay(directory, fast_path=fast_path, watching=repairs)
    try:
        yield Nodes(world, network_of(1, "10.0.1.0/24", "fd00:1::/64"))
    finally:
        world.close()
