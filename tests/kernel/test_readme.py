"""The README's first example, whose encrypted network needs a kernel with ESP."""

from __future__ import annotations

import pytest
from kernel.test_engine import CALL_SECONDS, prepare_kernel
from support.docker.docker_clients import docker_lab
from support.docker.readme import connect_two_hosts


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_the_readme_connects_two_hosts(monkeypatch):
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    prepare_kernel()
    with docker_lab("rdme", "m1", "w1") as hosts:
        connect_two_hosts(hosts)
