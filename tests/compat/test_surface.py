"""Nothing that a release made public disappears. Additions need no change here."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

import pytest
from compat import surface

RECORDED = surface.RECORDED.read_text().splitlines()


def test_commands_routes_protos_metrics_labels_and_modules():
    listed = subprocess.run(
        [sys.executable, surface.__file__], capture_output=True, text=True, check=False
    )
    assert listed.returncode == 0, listed.stderr
    assert listed.stdout.splitlines() == []


@pytest.mark.long
def test_a_loss_of_each_kind_is_noticed():
    lost = [
        "command swarm service ls --gone",
        "route GET /gone",
        "proto docker.swarmkit.v1.Task 1 id int32",
        "metric node_lifecycle gone",
        "label overswarm.gone",
        "feature gone",
        "python swarm.scheduler.gone",
        "python swarm.model:Task.gone",
        "python swarm.scheduler:connect(targets@1)",
        "python swarm.scheduler:connect(directory=)",
    ]
    assert surface.missing([*lost, "python swarm.scheduler:connect(directory)"]) == lost


@pytest.mark.lab
@pytest.mark.long
def test_json_output(cluster):
    found = surface.json_output(partial(cluster.swarm, "m1"), partial(cluster.swarm, "w1"))
    cluster.remove_network("surface")
    assert [item for item in RECORDED if item.startswith("json ") and item not in found] == []
