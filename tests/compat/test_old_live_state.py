"""What releases before the previous one have left running is refused, and goes on running."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.releases import (
    V0_1_INITIAL,
    V0_3,
    V0_7,
    V0_9,
    V0_11,
    V0_12,
    V0_13,
    Release,
    downgrade,
    stop,
    upgrade,
)
from support.waiting import eventually

from agent import upgrade_check
from swarm.release import VERSION
from swarmctl.lab.processes import prepare_daemon

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(400)]

TOO_OLD = "a release before 0.13.0 has run on this host"
SERVER = ("--", "/usr/bin/python3", "-m", "http.server", "-d", "/etc", "8000")


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return Release.extract(V0_13, tmp_path_factory.mktemp("release") / V0_13)


@pytest.fixture
def lab():
    with clean_lab("live") as lab:
        yield lab


def package_refusal(lab, host: str, run_dir: Path | None = None) -> str:
    """Run a package's check, and return its error."""
    run_dir, state_dir = run_dir or lab.state.run_dir(host), lab.state.state_dir(host)
    config = run_dir.with_name("checked.toml")
    config.write_text(f'run-dir = "{run_dir}"\nstate-dir = "{state_dir}"\n')
    result = lab.run(host, sys.executable, "-I", upgrade_check.__file__, VERSION, str(config))
    assert result.returncode == (upgrade_check.REFUSED if result.stderr else 0), result.stderr
    return result.stderr


def daemon_refusal(lab, host: str) -> str:
    """Start a daemon that must refuse, and return its error."""
    result = lab.run(host, sys.executable, "-m", "agent", *prepare_daemon(lab.state, host))
    assert result.returncode == upgrade_check.REFUSED, result.stderr
    assert result.stderr.count("\n") == 1
    return result.stderr


def serve(release: Release, lab, host: str = "m1") -> None:
    release.swarm(lab, "m1", "network", "create", "--attachable", "blue")
    release.swarm(lab, host, "run", "-d", "--name=box", "--network=blue", "-p9000:8000", *SERVER)


def fetch(lab, host: str = "m1"):
    url = f"http://{lab.state.require(host).local_address}:9000/hostname"
    return lab.run(host, "curl", "--noproxy", "*", "-fsS", "-m", "20", url)


def records(run_dir: Path) -> list[bytes]:
    return [(run_dir / name).read_bytes() for name in ("daemon.lock", "keeper.pid")]


def test_0_12_is_refused_while_its_container_serves_and_then_starts_again(lab, tmp_path):
    release = Release.extract(V0_12, tmp_path / V0_12)
    with release.daemons():
        lab.build(["m1"])
    lab.form(["m1"])
    serve(release, lab)
    page = eventually(partial(fetch, lab), lambda result: result.returncode == 0).stdout
    assert TOO_OLD in package_refusal(lab, "m1")

    stop(lab, "m1")
    before = records(lab.state.run_dir("m1"))
    assert TOO_OLD in package_refusal(lab, "m1")
    assert TOO_OLD in daemon_refusal(lab, "m1")
    assert records(lab.state.run_dir("m1")) == before
    assert fetch(lab).stdout == page

    with release.daemons():
        lab.start("m1")
    lab.await_ready("m1", 1)
    assert release.swarm(lab, "m1", "ps", "--format", "{{.Status}}").startswith("Up")
    assert fetch(lab).stdout == page


@pytest.mark.release
@pytest.mark.parametrize("commit", [V0_1_INITIAL, V0_3, V0_7, V0_12])
def test_the_previous_release_cures_it_in_a_swarm_and_outside(commit, previous, lab, tmp_path):
    release = Release.extract(commit, tmp_path / commit)
    with release.daemons():
        lab.build(["m1", "w1"])
    lab.run("m1", "sysctl", "net.ipv4.ip_forward=1").check_returncode()  # or that is a leftover
    lab.form(["m1"])
    for host in ("m1", "w1"):
        assert TOO_OLD in package_refusal(lab, host)
    for host in ("m1", "w1"):
        stop(lab, host)
        assert TOO_OLD in daemon_refusal(lab, host)
        with previous.daemons():
            lab.start(host)
        eventually(partial(package_refusal, lab, host), lambda error: not error)
        upgrade(lab, host)


@pytest.mark.release
def test_the_record_of_a_release_ends_with_a_downgrade(previous, lab, tmp_path):
    lab.build(["m1"])
    assert package_refusal(lab, "m1") == ""
    downgrade(lab, "m1", previous)
    assert package_refusal(lab, "m1") == ""
    downgrade(lab, "m1", Release.extract(V0_12, tmp_path / V0_12))
    assert TOO_OLD in package_refusal(lab, "m1")


@pytest.mark.release
def test_a_manager_waits_for_the_older_nodes_that_are_up(previous, lab, tmp_path):
    with Release.extract(V0_12, tmp_path / V0_12).daemons():
        lab.build(["m1", "w1", "w2"])
    lab.form(["m1", "w1", "w2"])
    downgrade(lab, "m1", previous)
    lab.await_ready("m1", 3)
    assert "tasks: w1 (0.12.0), w2 (0.12.0). Install 0.13.0 on" in package_refusal(lab, "m1")

    lab.pause("m1")
    assert package_refusal(lab, "m1") == ""
    lab.resume("m1")

    downgrade(lab, "w1", previous)
    assert package_refusal(lab, "w1") == ""
    eventually(partial(package_refusal, lab, "m1"), lambda error: "tasks: w2 (0.12.0)." in error)
    previous.swarm(lab, "w2", "leave")
    eventually(partial(package_refusal, lab, "m1"), lambda error: not error)


# Compatibility with 0.13: the tests from here on are for the leftovers that it keeps.


@pytest.mark.release
@pytest.mark.parametrize(
    ("commit", "found"),
    [
        (V0_1_INITIAL, "an unconfined container"),
        (V0_3, "an unconfined container"),
        (V0_9, "a container that 0.9 or earlier has connected"),
        (V0_11, "IP forwarding that 0.11 or earlier has turned on"),
    ],
)
def test_what_0_13_has_kept_of_an_older_release_is_refused(commit, found, previous, lab, tmp_path):
    release = Release.extract(commit, tmp_path / commit)
    with release.daemons():
        lab.build(["m1"])
    lab.run("m1", "sysctl", "net.ipv4.ip_forward=0").check_returncode()
    lab.form(["m1"])
    serve(release, lab)
    downgrade(lab, "m1", previous)
    lab.await_ready("m1", 1)
    eventually(partial(package_refusal, lab, "m1"), lambda error: found in error)
    stop(lab, "m1")
    assert found in daemon_refusal(lab, "m1")


@pytest.mark.release
def test_0_13_passes_with_its_own_objects_but_not_with_the_old_ipsec_table(previous, lab, tmp_path):
    with previous.daemons():
        lab.build(["m1"])
    lab.run("m1", "sysctl", "net.ipv4.ip_forward=0").check_returncode()
    lab.form(["m1"])
    serve(previous, lab)
    assert package_refusal(lab, "m1") == ""

    stop(lab, "m1")
    lab.run("m1", "nft", "add table inet overswarm-ipsec").check_returncode()
    assert "'inet overswarm-ipsec'" in daemon_refusal(lab, "m1")
    assert package_refusal(lab, "m1", tmp_path / "empty") == ""  # as from a saved ruleset at boot
    lab.run("m1", "nft", "delete table inet overswarm-ipsec").check_returncode()
    lab.start("m1")
    assert Cluster(lab).eventually_fetches("m1", "blue", "http://box:8000/hostname")
