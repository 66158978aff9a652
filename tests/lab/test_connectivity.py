"""``swarm connectivity`` on five hosts."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarmctl.diagnose import echo
from swarmctl.lab.processes import find_module, processes_of, send_signal, start_time, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

BLOCK_VXLAN = (
    "add table inet foreign; add chain inet foreign drops { type filter hook input priority 0; }; "
    "add rule inet foreign drops udp dport 4789 drop"
)


@pytest.fixture(scope="module")
def five() -> Iterator[Cluster]:
    with clean_lab("conn") as lab:
        lab.up(managers=2, workers=3)
        yield Cluster(lab)


def assert_nothing_is_left(cluster: Cluster) -> None:
    assert "connectivity" not in cluster.swarm("m1", "service", "ls")
    assert "connectivity" not in cluster.swarm("m1", "network", "ls")
    for host in cluster.lab.state.hosts:
        assert "connectivity" not in cluster.swarm(host, "process", "ps")
    # Nodes delete an ended container when they hear that its task is gone.
    wait_until(
        lambda: (
            not any(
                "connectivity" in cluster.swarm(host, "process", "ps", "-a")
                for host in cluster.lab.state.hosts
            )
        ),
        seconds=20,
        what="ended containers remain",
    )


def container_process(lab, host):
    """Return the ID of the test container's process, which is a child of its monitor."""
    program = Path(echo.__file__).read_bytes()
    for pid in processes_of(lab.state, host):
        with contextlib.suppress(OSError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                if program in Path(f"/proc/{child}/cmdline").read_bytes():
                    return int(child)
    raise AssertionError(f"no test container runs on {host}")


def test_all_pairs(five: Cluster) -> None:
    five.swarm("m1", "node", "update", "--availability", "pause", "w2")
    result = five.lab.run("m2", "swarm", "connectivity", "--format", "json", timeout=120)
    five.swarm("m1", "node", "update", "--availability", "active", "w2")
    assert result.returncode == 0, result.stdout + result.stderr
    (found,) = json.loads(result.stdout)
    assert len(found["Nodes"]) == 4
    assert found["Skipped"] == {"w2": "its availability is pause"}
    assert found["Works"]
    tests = [each["Test"] for each in found["Results"]]
    for test in ("name", "tcp", "udp", "full-size", "published"):
        assert tests.count(test) == 4 * 3
    for test in ("service", "outbound"):
        assert tests.count(test) == 4
    assert_nothing_is_left(five)


@pytest.mark.release
def test_a_node_that_others_do_not_reach(five: Cluster) -> None:
    """The matrix shows it, and a trace says why."""
    assert five.lab.run("w3", "nft", BLOCK_VXLAN).returncode == 0
    result = five.lab.run("m1", "swarm", "connectivity", timeout=180)
    five.lab.run("w3", "nft", "delete table inet foreign")
    assert result.returncode == 1
    lines = {line.split()[0]: line.split()[1:] for line in result.stdout.splitlines() if line}
    columns = result.stdout.splitlines()[0].split()[3:]
    assert dict(zip(columns, lines["w1"], strict=True)) == {
        "m1": "✓", "m2": "✓", "w1": "-", "w2": "✓", "w3": "✗",
    }  # fmt: skip
    assert "on w3, the rule 'udp dport 4789 drop'" in result.stdout
    assert_nothing_is_left(five)


@pytest.mark.release
def test_an_interrupted_command_cleans_up(five: Cluster) -> None:
    argv, environment = five.lab.argv("m1", ("swarm", "connectivity"))
    with subprocess.Popen(argv, env=environment, stderr=subprocess.PIPE, text=True) as command:
        assert command.stderr is not None
        for line in command.stderr:  # its steps
            if line.startswith("==> Testing"):
                command.send_signal(signal.SIGINT)
                break
        command.stderr.read()
        assert command.wait(60) == 130
    assert_nothing_is_left(five)


@pytest.mark.release
@pytest.mark.parametrize("has_keeper", [True, False])
def test_a_node_that_dies_meanwhile_does_not_hide_the_results(has_keeper) -> None:
    """A keeper that outlives its daemon stops the test container. Otherwise, there is a warning."""
    with clean_lab("dies") as lab:
        lab.up(managers=1, workers=1)
        assert lab.run("w1", "nft", BLOCK_VXLAN).returncode == 0  # so that the tests take a while
        argv, environment = lab.argv("m1", ("swarm", "connectivity", "--format", "json"))
        with subprocess.Popen(
            argv, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as command:
            assert command.stderr is not None
            assert any(line.startswith("==> Testing") for line in command.stderr)
            container = container_process(lab, "w1")
            lab.kill("w1")
            if not has_keeper:
                send_signal(find_module(lab.state, "w1", "agent.keeper_main"), signal.SIGKILL)
            command.send_signal(signal.SIGSTOP)  # so that the node is down before the removal
            try:
                wait_until(
                    lambda: "Down" in Cluster(lab).swarm("m1", "node", "ls"),
                    seconds=120,
                    what="w1 is not down",
                )
            finally:
                command.send_signal(signal.SIGCONT)
            output, errors = command.communicate(timeout=240)
        assert output, errors
        assert json.loads(output)[0]["Results"]
        assert bool(start_time(container)) is not has_keeper
        assert ("a test container may still be running on w1" in errors) is not has_keeper
        lab.start("w1")
        cluster = Cluster(lab)
        wait_until(
            lambda: "connectivity" not in cluster.swarm("w1", "process", "ps"),
            seconds=60,
            what="the container still runs",
        )
        assert_nothing_is_left(cluster)
