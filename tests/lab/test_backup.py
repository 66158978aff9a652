"""All managers are lost, and the swarm continues on another host from a backup."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.cluster import Cluster
from support.labs import clean_lab

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


def test_a_restored_swarm_gets_its_workers_back(tmp_path: Path) -> None:
    backup, passphrase = tmp_path / "swarm.backup", tmp_path / "passphrase"
    passphrase.write_text("correct horse battery\n")
    secret = ("--passphrase-file", str(passphrase))
    with clean_lab("bak") as lab:
        lab.build(["m1", "w1", "w2", "new"])
        lab.form(["m1", "w1", "w2"])
        cluster = Cluster(lab)
        cluster.network("blue")
        address = cluster.serve("w1", "web", "blue")
        tokens, root = lab.tokens("m1"), cluster.swarm("m1", "ca")
        assert "Wrote" in cluster.swarm("m1", "backup", str(backup), *secret)
        assert backup.stat().st_mode & 0o077 == 0
        late = cluster.serve("w2", "late", "blue")
        lab.kill("m1")

        passphrase.write_text("something else\n")
        refused = cluster.attempt("new", "restore", str(backup), *secret)
        assert "the passphrase is wrong" in refused.stderr
        passphrase.write_text("correct horse battery\n")
        assert "Swarm restored" in cluster.swarm("new", "restore", str(backup), *secret)

        wait_until(  # the workers first try the old manager, with growing pauses
            lambda: cluster.swarm("new", "node", "ls").count("Ready") == 3,
            seconds=90,
            what=lambda: cluster.swarm("new", "node", "ls"),
        )
        assert (lab.tokens("new"), cluster.swarm("new", "ca")) == (tokens, root)
        assert cluster.address("w1", "web") == address
        assert cluster.address("w2", "late") == late
        cluster.swarm("new", "network", "create", "green")
        assert cluster.eventually_fetches("w2", "blue", "http://web:8080/")
        assert cluster.eventually_fetches("w1", "blue", "http://late:8080/")
