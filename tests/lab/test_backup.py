"""All managers are lost, and the swarm continues on another host from a backup."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarmctl.lab.engine import IMAGE, start_engines
from swarmctl.lab.processes import find_module, start_time, wait_until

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


@pytest.mark.interop
def test_a_restore_on_the_same_host_replaces_its_old_tasks(tmp_path: Path) -> None:
    """Only the state directory is lost.

    The host becomes a new node, and the old one's manager and containers still run.
    """
    backup, passphrase = tmp_path / "swarm.backup", tmp_path / "passphrase"
    passphrase.write_text("correct horse battery\n")
    secret = (str(backup), "--passphrase-file", str(passphrase))
    with engine_lab("same") as lab:
        lab.build(["m1"])
        engine = start_engines(lab, ["m1"], folder=tmp_path)["m1"]
        try:
            lab.form(["m1"])
            cluster = Cluster(lab)
            cluster.network("blue")
            cluster.swarm(
                "m1", "service", "create", "--name", "db", "--network", "blue", "--image", IMAGE,
                "--restart-delay", "1s", "--", "sh", "-c", "trap exit TERM; sleep 1000 & wait",
            )  # fmt: skip
            wait_until(lambda: bool(engine.docker("ps", "-q")), seconds=60, what="no task runs")
            (old,) = engine.docker("ps", "-q").split()
            cluster.swarm("m1", "backup", *secret)
            (agent,) = find_module(lab.state, "m1", "agent")
            os.kill(agent, signal.SIGKILL)
            wait_until(lambda: not start_time(agent), seconds=30, what="the agent does not end")
            shutil.rmtree(lab.state.state_dir("m1"))
            lab.start("m1")
            cluster.swarm("m1", "restore", *secret)

            def is_replaced() -> bool:
                running = engine.docker("ps", "-q").split()
                assert len(running) <= 1
                return bool(running) and old not in engine.docker("ps", "-aq").split()

            wait_until(
                is_replaced, seconds=90, what=lambda: cluster.swarm("m1", "service", "ps", "db")
            )
            cluster.swarm("m1", "service", "rm", "db")
            wait_until(lambda: not engine.docker("ps", "-aq"), seconds=30, what="a container stays")
        finally:
            engine.destroy()
