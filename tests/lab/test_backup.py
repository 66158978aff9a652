"""All managers are lost, and the swarm continues on another host from a backup."""

from __future__ import annotations

import os
import shutil
import signal
from functools import partial
from pathlib import Path

import pytest
from support.docker.mixed import engine_lab
from support.lab.cluster import PROGRAM, Cluster
from support.lab.labs import clean_lab
from support.lab.majority import await_managers
from support.waiting import eventually

from agent.member.state import CONTACT_FILE, RunDirectory
from swarm.contract import KEY_SUBSYSTEMS
from swarmctl.lab.engine import IMAGE, start_engines
from swarmctl.lab.processes import find_module, start_time, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.mark.timeout(600)
def test_an_old_backup_is_restored_at_a_new_address(tmp_path: Path) -> None:
    """It predates four key rotations, two renewals, a node's removal and the only replica."""
    backup, passphrase = tmp_path / "swarm.backup", tmp_path / "passphrase"
    passphrase.write_text("correct horse battery\n")
    secret = ("--passphrase-file", str(passphrase))
    with clean_lab("bak") as lab:
        lab.build(["m1", "w1", "w2", "w3", "new"])
        lab.form(["m1", "w1", "w2", "w3"])
        cluster = Cluster(lab)
        old, new = partial(cluster.swarm, "m1"), partial(cluster.swarm, "new")
        cluster.network("blue")
        address = cluster.serve("w1", "web", "blue")
        old("update", "--dispatcher-heartbeat", "5m")  # dead nodes are awaited until their removal
        old("node", "update", "--label-add", "only=yes", "w3")
        old(
            "service", "create", "--name", "only", "--network", "blue", "--restart-delay", "1s",
            "--constraint", "node.labels.only==yes", "--", *PROGRAM, "serve", "8080",
        )  # fmt: skip
        eventually(lambda: running_on(cluster, "m1", "only"), ["w3"])
        old("node", "update", "--label-add", "only=yes", "w1")
        tokens, root = lab.tokens("m1"), old("ca")
        assert "Wrote" in old("backup", str(backup), *secret)
        assert backup.stat().st_mode & 0o077 == 0

        late = cluster.serve("w2", "late", "blue")
        last_clock = key_clock(lab, "w2") + 4 * len(KEY_SUBSYSTEMS)
        removed = cluster.swarm("w3", "info", "--format", "{{.NodeID}}").strip()
        cluster.swarm("w3", "leave")
        old("node", "rm", "--force", removed)
        for command, is_manager in (("promote", "true"), ("demote", "false")):
            old("node", command, "w2")
            eventually(lambda: cluster.swarm("w2", "info"), contains(f"IsManager: {is_manager}"))
            await_managers(lab, "m1", 2 if command == "promote" else 1)
            listing = cluster.attempt("w2", "service", "ls")
            assert ("only" in listing.stdout) == (command == "promote"), listing.stderr
        assert "not a swarm manager" in listing.stderr
        lab.join("w3", lab.state.require("m1").address, tokens["worker"])
        eventually(lambda: running_on(cluster, "m1", "only"), ["w1"])
        replica = cluster.swarm("w1", "process", "ps", "-q", "--filter", "name=only")
        for host in ("w1", "w2"):
            eventually(partial(key_clock, lab, host), last_clock, seconds=120)
        trial = new("restore", "--dry-run", str(backup), *secret)
        assert {"Managers: m1", "Workers:  w1, w2, w3", "Services: only"} < set(trial.splitlines())
        assert (
            "manager m1 answers" in cluster.attempt("new", "restore", str(backup), *secret).stderr
        )
        assert not any(lab.state.state_dir("new").glob("*"))
        lab.kill("m1")
        lab.kill("w3")  # as after a reboot, it has no keys, and so no gossip
        (lab.state.run_dir("w3") / "session.json").unlink()
        lab.start("w3")

        passphrase.write_text("something else\n")
        refused = cluster.attempt("new", "restore", str(backup), *secret)
        assert "the passphrase is wrong" in refused.stderr
        passphrase.write_text("correct horse battery\n")
        reconnect = f"swarm node reconnect {lab.state.require('new').address}:2377"
        assert reconnect in new("restore", str(backup), *secret)
        for node in ("m1", removed):
            assert new("node", "inspect", "-f", "{{.Status.State}}", node) == "unknown\n"

        eventually(lambda: new("node", "ls").count("Ready"), 3, seconds=120)
        assert (lab.tokens("new"), new("ca")) == (tokens, root)
        assert f"run '{reconnect}' there" in doctor(cluster, "new")
        eventually(lambda: doctor(cluster, "w3"), contains("does not know this node"), seconds=120)
        new("service", "create", "--name", "mark", "--mode", "global", "--", "sleep", "999")
        eventually(lambda: running_on(cluster, "new", "mark"), ["new", "w1", "w2"])
        assert cluster.address("w1", "web") == address
        assert cluster.address("w2", "late") == late
        assert cluster.eventually_executes("w1", "web", *fetch("late"))
        assert cluster.eventually_executes("w2", "late", *fetch("only"))
        assert cluster.swarm("w1", "process", "ps", "-q", "--filter", "name=only") == replica

        new("node", "rm", "--force", "m1", removed)
        eventually(lambda: running_on(cluster, "new", "only"), ["w1"])
        assert replica not in cluster.swarm("w1", "process", "ps", "-q")
        cluster.swarm("w3", "leave", "--force")
        lab.join("w3", lab.state.require("new").address, tokens["worker"])
        eventually(partial(key_clock, lab, "w1"), lambda clock: clock > last_clock)
        for host in ("new", "w3"):
            assert cluster.eventually_fetches(host, "blue", "http://only:8080/")


@pytest.mark.release
@pytest.mark.timeout(600)
def test_a_copy_beside_a_live_swarm_gets_a_worker_only_on_command(tmp_path: Path) -> None:
    backup, passphrase = tmp_path / "swarm.backup", tmp_path / "passphrase"
    passphrase.write_text("correct horse battery\n")
    secret = (str(backup), "--passphrase-file", str(passphrase))
    with clean_lab("copy") as lab:
        lab.build(["m1", "w1", "new"])
        lab.form(["m1", "w1"])
        cluster = Cluster(lab)
        address = {host: lab.state.require(host).address for host in ("m1", "w1", "new")}

        def route(action: str, host: str) -> None:
            lab.run("new", "ip", "route", action, "prohibit", address[host]).check_returncode()

        def state_of_w1(manager: str) -> str:
            return cluster.attempt(manager, "node", "inspect", "-f{{.Status.State}}", "w1").stdout

        cluster.swarm("m1", "backup", *secret)
        route("add", "m1")
        assert "is in contact with a manager" in cluster.attempt("new", "restore", *secret).stderr
        route("add", "w1")
        cluster.swarm("new", "restore", *secret)
        route("del", "m1")
        route("del", "w1")
        eventually((lab.state.state_dir("w1") / CONTACT_FILE).exists, True)

        reconnect = f"swarm node reconnect {address['new']}:2377"
        for restarts in (False, True):
            lab.kill("m1")
            if restarts:
                lab.kill("w1")
                lab.start("w1")
            eventually(lambda: doctor(cluster, "w1"), contains(reconnect), seconds=90)
            assert state_of_w1("new") != "ready\n"
            assert address["new"] not in cluster.swarm("w1", "gossip")
            if not restarts:
                lab.start("m1")
                eventually(lambda: "reconnect" in doctor(cluster, "w1"), False, seconds=90)
                eventually(lambda: state_of_w1("m1"), "ready\n")
        cluster.swarm("w1", *reconnect.split()[1:])
        eventually(lambda: state_of_w1("new"), "ready\n")


def contains(text: str):
    return lambda output: text in output


def doctor(cluster: Cluster, host: str) -> str:
    return " ".join(cluster.attempt(host, "doctor").stdout.split())


def fetch(name: str) -> tuple[str, ...]:
    return *PROGRAM, "fetch", "--timeout", "3", f"http://{name}:8080/"


def key_clock(lab, host: str) -> int:
    """Return the Lamport time of a node's newest key."""
    keys = RunDirectory(lab.state.run_dir(host)).load_session().keys
    return max(key.lamport_time for key in keys)


def running_on(cluster: Cluster, manager: str, service: str) -> list[str]:
    listed = cluster.swarm(
        manager, "service", "ps", "--format={{.Node}} {{.CurrentState}}", service
    )
    return sorted(line.split()[0] for line in listed.splitlines() if " Running" in line)


@pytest.mark.interop
@pytest.mark.release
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
