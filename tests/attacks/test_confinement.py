"""Attack: a command in a container reads the node's keys, or changes the host."""

from __future__ import annotations

import platform
import sys

import pytest
from support.lab.cluster import Cluster

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def prisoner(cluster: Cluster) -> str:
    """A container on the manager, where the most valuable keys are."""
    cluster.swarm("m1", "process", "run", "-d", "--name", "prisoner", "--", "sleep", "600")
    return "prisoner"


def inside(cluster: Cluster, container: str, script: str) -> tuple[int, str]:
    result = cluster.attempt("m1", "process", "exec", container, "sh", "-c", script)
    return result.returncode, result.stdout + result.stderr


def test_keys_passwords_and_the_daemons_state_do_not_exist(cluster: Cluster, prisoner: str) -> None:
    lab = cluster.lab.state
    secrets = [
        "/etc/shadow",
        "/root/.ssh",
        "/var/lib/swarm",
        str(lab.state_dir("m1")),
        str(lab.run_dir("m1")),
    ]
    assert (lab.state_dir("m1") / "certificates").is_dir()
    for secret in secrets:
        status, output = inside(cluster, prisoner, f"ls {secret}")
        assert status == 2, output
    status, output = inside(
        cluster, prisoner, "find / -xdev -name 'swarm*.key' -o -name '*.sock' 2>/dev/null"
    )
    assert output == ""


@pytest.mark.parametrize(
    "script",
    [
        "mount -t tmpfs none /tmp",
        "unshare --net true",
        "echo 1 > /proc/sys/net/ipv4/ip_forward",
        "echo b > /proc/sysrq-trigger",
        "ip link set lo down",
        "touch /usr/bin/x",
        "hostname other",
    ],
)
def test_the_host_cannot_be_changed(cluster: Cluster, prisoner: str, script: str) -> None:
    status, output = inside(cluster, prisoner, script)
    assert status != 0, output


def test_other_processes_are_invisible(cluster: Cluster, prisoner: str) -> None:
    _, output = inside(cluster, prisoner, "cat /proc/[0-9]*/cmdline | tr '\\0' ' '")
    assert "sleep 600" in output
    assert "agent" not in output


def test_privileges(cluster: Cluster, prisoner: str) -> None:
    _, output = inside(cluster, prisoner, "cat /proc/self/status")
    status = dict(line.split(":\t", 1) for line in output.splitlines() if ":\t" in line)
    assert status["NoNewPrivs"] == "1"
    assert status["Seccomp"] == "2"
    # Docker's default set
    assert status["CapEff"] == status["CapBnd"] == "00000000a80425fb"


def test_unusual_system_calls_do_not_exist(cluster: Cluster, prisoner: str) -> None:
    """The kernel's newest calls have its newest bugs."""
    number = {"x86_64": 238, "aarch64": 237}[platform.machine()]
    code = (
        f"import ctypes, os; c = ctypes.CDLL(None, use_errno=True); c.syscall({number}, 0, 0, 0);"
    )
    code += "print(os.strerror(ctypes.get_errno()))"  # set_mempolicy, which always succeeds
    result = cluster.attempt("m1", "process", "exec", prisoner, sys.executable, "-c", code)
    assert result.stdout == "Function not implemented\n", result.stderr
