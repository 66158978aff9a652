"""Forty real daemons that share one core recover from a partition."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import pytest
from support.lab.many_nodes import ManyNodes, many_nodes

from swarmctl.lab.processes import find_module

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1500), pytest.mark.release]


def share_one_core(cluster: ManyNodes) -> None:
    core = {min(os.sched_getaffinity(0))}
    for host in cluster.hosts:
        for module in ("agent", "manager"):
            for pid in find_module(cluster.lab.state, host, module):
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    with contextlib.suppress(ProcessLookupError):
                        os.sched_setaffinity(int(thread.name), core)


def test_slow_cluster_recovers_and_no_healthy_node_goes_down() -> None:
    with many_nodes(40) as cluster:
        cluster.deploy()
        cluster.partition()
        share_one_core(cluster)
        cluster.heal()
        listed = cluster.swarm("node", "ls", "--format", "{{.ID}} {{.Hostname}}")
        hosts = dict(line.split() for line in listed.splitlines())
        down = {hosts[record["node"]] for record in cluster.events("node.down")}
        assert down == set(cluster.cut_off)
