"""A stock Docker engine joins the cluster and exchanges web pages with our containers by name."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.docker.mixed import Mixed, engines_in, require_engine
from support.lab.cluster import Cluster

pytestmark = [pytest.mark.lab, pytest.mark.interop]


def test_pages_by_name_between_an_engine_and_our_hosts(cluster: Cluster, tmp_path: Path) -> None:
    require_engine()
    manager = cluster.lab.state.require("m1").address
    with engines_in(cluster.lab, ("d1",), tmp_path) as engines:
        mixed = Mixed(cluster, engines)
        engine = engines["d1"]
        token = cluster.lab.tokens("m1")["worker"]
        engine.docker("swarm", "join", "--token", token, f"{manager}:2377")
        cluster.network("mixed")
        try:
            mixed.serve("d1", "theirs", "mixed")
            mixed.serve("w1", "ours", "mixed")
            mixed.eventually_pings("d1", "theirs", "ours")
            mixed.eventually_pings("w1", "ours", "theirs")
            assert mixed.page("d1", "theirs", "http://ours:8080/").startswith("hello from")
            assert mixed.page("w1", "ours", "http://theirs:8080/").startswith("hello from")
        finally:
            mixed.clear()
            cluster.remove_network("mixed")
            engine.docker("swarm", "leave")
            cluster.swarm("m1", "node", "rm", "--force", "d1")
