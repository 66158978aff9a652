"""A running cluster is upgraded from the last release, one node at a time: no packet and no write is lost."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import pytest
from support.cluster import Cluster
from support.labs import clean_lab
from support.majority import MANAGERS, await_managers, await_writes, leader_of, others
from support.writer import Writer, check

from swarmctl.lab import processes
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import command as run_on_host
from swarmctl.lab.processes import wait_until
from swarmctl.lab.state import LabState

pytestmark = [pytest.mark.lab, pytest.mark.long]

PROJECT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "2f87dea9f452"
"""The commit of the last release. Until there is one: a commit before releases had to work together."""

WORKERS = ("w1", "w2")
NEW_OPTIONS = ("--api-addr",)
"""What the lab passes to daemons, and the last release does not know."""


@pytest.fixture
def last_release(tmp_path: Path) -> Path:
    """The source of the last release, with its generated code."""
    archive = subprocess.run(
        ["git", "archive", LAST_RELEASE], cwd=PROJECT, capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(
            f"needs commit {LAST_RELEASE}, which this checkout lacks: clone the whole history"
        )
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    subprocess.run([sys.executable, "deploy/build_stubs.py"], cwd=tmp_path, check=True)
    return tmp_path


@pytest.mark.timeout(400)
def test_upgrade_one_node_at_a_time(last_release: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader comes last, as the documentation says; traffic crosses all nodes meanwhile."""
    with clean_lab("upg") as lab:
        with monkeypatch.context() as old:
            old.setenv("PYTHONPATH", str(last_release))
            old.setattr(processes, "command", old_command)
            lab.up(managers=len(MANAGERS), workers=len(WORKERS))
        cluster = Cluster(lab)
        assert all(source_of(lab, host) == last_release for host in (*MANAGERS, *WORKERS))
        cluster.network("blue")
        address = cluster.serve("w1", "web", "blue")
        for host in (*MANAGERS, "w2"):
            ping = ("ping", "-n", "-O", "-i", "0.1", address)
            cluster.swarm(host, "run", "-d", "--name", "ping", "--network", "blue", "--", *ping)
        leader = leader_of(lab, "m1")
        with Writer(lab, MANAGERS, "new").running() as ledger:
            for host in (*others(leader), leader, *WORKERS):
                await_writes(ledger, 3)
                replace_daemon(lab, host)
                assert source_of(lab, host) == PROJECT
                await_managers(lab, host if host in MANAGERS else leader, len(MANAGERS))
            await_writes(ledger, 3)
            # A container on an upgraded node is known everywhere, and the reverse.
            assert cluster.eventually_fetches("w2", "blue", "http://web:8080/")
        for host in MANAGERS:
            check(lab, host, ledger)
        assert ledger.longest_gap() < 10
        for host in (*MANAGERS, "w2"):
            answers = cluster.swarm(host, "logs", "ping")
            assert len(re.findall(r"ttl=", answers)) > 50
            assert "no answer" not in answers, f"{host} has lost packets:\n{answers[-2000:]}"


def old_command(lab: LabState, host: str, argv: Sequence[str]) -> list[str]:
    """Return the arguments that run a command on a host, without options that the last release does not know."""
    known = [
        word
        for before, word in pairwise(("", *argv))
        if word not in NEW_OPTIONS and before not in NEW_OPTIONS
    ]
    return run_on_host(lab, host, known)


def source_of(lab: Lab, host: str) -> Path:
    """Where the daemon of a host has its code from."""
    (pid,) = processes.find_module(lab.state, host, "agent")
    variables = Path(f"/proc/{pid}/environ").read_text().split("\0")
    found = [each.partition("=")[2] for each in variables if each.startswith("PYTHONPATH=")]
    return Path(found[0]) if found else PROJECT


def replace_daemon(lab: Lab, host: str) -> None:
    """Do what the package does: stop the old daemon, and start the new one."""
    stopped = lab.kill(host, number=signal.SIGTERM)
    wait_until(
        lambda: not any(map(processes.start_time, stopped)),
        seconds=30,
        what=f"the daemon of {host} does not end",
    )
    lab.start(host)
