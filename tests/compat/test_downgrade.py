"""The steps for a downgrade in ``docs/operations/upgrade.md`` work."""

from __future__ import annotations

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.releases import V0_8, V0_9, V0_10, V0_11, V0_12, V0_13, Release, downgrade, upgrade
from support.waiting import eventually

from swarm.release import VERSION

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(900)]

WAY_BACK = {
    "0.13.0": V0_13,
    "0.12.0": V0_12,
    "0.11.0": V0_11,
    "0.10.0": V0_10,
    "0.9.0": V0_9,
    "0.8.0": V0_8,
}


def test_a_sole_manager_goes_back_in_single_steps_and_forward_in_one(tmp_path):
    releases = {name: Release.extract(commit, tmp_path / name) for name, commit in WAY_BACK.items()}
    with clean_lab("back") as lab:
        lab.up(managers=1, workers=1)
        swarm = Cluster(lab).swarm
        network_id = swarm("m1", "network", "create", "blue").strip()

        def nodes():
            return lab.run("m1", "swarm", "node", "ls", "--format={{.OverswarmVersion}}")

        def await_versions(manager, worker):
            lab.await_ready("m1", 2)
            eventually(nodes, lambda result: result.stdout.split() == [manager, worker])
            assert network_id in swarm("m1", "network", "inspect", "blue")

        downgrade(lab, "m1", releases["0.12.0"])
        refusal = f"manager m1 has Overswarm {VERSION}, which does not work with 0.12.0"
        eventually(nodes, lambda result: refusal in result.stderr)
        upgrade(lab, "m1")
        await_versions(VERSION, VERSION)

        previous = VERSION
        for name, release in releases.items():
            downgrade(lab, "m1", release)
            await_versions(name, previous)
            downgrade(lab, "w1", release)
            await_versions(name, name)
            previous = name

        upgrade(lab, "m1")
        await_versions(VERSION, previous)
