"""``ps`` tells a node's processes apart, by the names that the architecture page lists."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest
from support.lab.cluster import Cluster

from swarmctl.lab.processes import processes_of

pytestmark = [pytest.mark.lab, pytest.mark.long]

ARCHITECTURE = Path(__file__).parents[2] / "docs/internals/architecture.md"
NAMES_BY_ARGUMENT = {
    "manager": {"swarm-manager", "swarm-front"},  # The front is a fork of the manager.
    "swarmctl.engineapi": {"swarm-api"},
    "swarm-keeper": {"swarm-keeper"},
}
"""The expected names of the agent's children, by the fourth word of their command lines."""


def test_each_process_of_a_manager_node_has_its_own_name(cluster: Cluster) -> None:
    agent = cluster.lab.state.hosts["m1"].pid
    assert Path(f"/proc/{agent}/comm").read_text() == "swarm-agent\n"
    cluster.swarm("m1", "network", "ls")  # The API process starts for its first client.
    names: dict[str, set[str]] = {argument: set() for argument in NAMES_BY_ARGUMENT}
    for pid in processes_of(cluster.lab.state, "m1"):
        with contextlib.suppress(OSError):  # The process has exited.
            argv = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
            if len(argv) > 3 and argv[3] in names:
                names[argv[3]].add(Path(f"/proc/{pid}/comm").read_text().strip())
    assert names == NAMES_BY_ARGUMENT
    documented = set(re.findall(r"\| `(swarm-\w+)` \|", ARCHITECTURE.read_text()))
    assert documented == {"swarm-agent", "swarm-nftables"}.union(*names.values())
