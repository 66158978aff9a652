"""A swarm with Docker engines that the tests of several files share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.docker.docker_clients import DockerLab, docker_lab
from support.docker.reset import reset


@pytest.fixture(scope="session")
def shared_engines() -> Iterator[DockerLab]:
    with docker_lab("share", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        yield hosts


@pytest.fixture
def docker_cluster(shared_engines: DockerLab) -> DockerLab:
    """Manager m1 and worker w1, each with an engine and ``busybox``, and otherwise empty.

    A test may leave services, containers, networks, volumes, secrets and configs behind. Images,
    events and flows remain from earlier tests, so name images uniquely.
    A test that leaves a daemon or an engine stopped, or a setting of a
    host or the swarm changed, needs a ``docker_lab`` of its own.
    """
    # Not after the test: only a failure before the teardown makes the next test get a new lab.
    reset(shared_engines)
    return shared_engines
