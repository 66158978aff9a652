"""The stock ``docker`` command manages a swarm of our nodes."""

from __future__ import annotations

import pytest
from support.lab.labs import clean_lab

from swarmctl.lab.cluster import Lab

pytestmark = pytest.mark.lab


def docker(lab: Lab, host: str, *words: str) -> str:
    """Run a command that must succeed, and return its output."""
    result = lab.run(host, "docker", *words)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def refusal(lab: Lab, host: str, *words: str) -> str:
    """Run a command that must fail, and return its error."""
    result = lab.run(host, "docker", *words)
    assert result.returncode != 0, result.stdout
    return result.stderr.strip()


@pytest.mark.long
def test_a_swarm_from_init_to_leave() -> None:
    with clean_lab("dcli") as lab:
        lab.build(["m1", "w1"])
        assert "not a swarm manager" in refusal(lab, "m1", "node", "ls")
        address = lab.state.require("m1").address
        shown = docker(lab, "m1", "swarm", "init", "--advertise-addr", address)
        (command,) = (line for line in shown.splitlines() if "swarm join --token" in line)
        assert "already part of a swarm" in refusal(lab, "m1", "swarm", "init")
        joined = docker(lab, "w1", *command.split()[1:], "--listen-addr", "0.0.0.0:2377")
        assert joined == "This node joined a swarm as a worker."
        names = docker(lab, "m1", "node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}")
        assert set(names.splitlines()) == {"m1 Leader", "w1"}

        docker(lab, "m1", "node", "update", "--availability", "drain", "w1")
        assert docker(lab, "m1", "node", "inspect", "-f", "{{.Spec.Availability}}", "w1") == "drain"
        assert "Worker nodes can't be used" in refusal(lab, "w1", "node", "ls")

        create = ("network", "create", "-d", "overlay", "--subnet", "10.9.0.0/24")
        network = docker(lab, "m1", *create, "--opt", "encrypted", "--attachable", "blue")
        assert "with name blue already exists" in refusal(lab, "m1", *create, "blue")
        subnet = "{{(index .IPAM.Config 0).Subnet}} {{.Attachable}}"
        assert docker(lab, "m1", "network", "inspect", "-f", subnet, "blue") == "10.9.0.0/24 true"
        listed = docker(lab, "m1", "network", "ls", "--no-trunc", "--format", "{{.ID}} {{.Name}}")
        assert f"{network} blue" in listed.splitlines()
        assert docker(lab, "m1", "network", "rm", "blue") == "blue"
        # The text depends on the version of the command.
        assert "blue" in refusal(lab, "m1", "network", "inspect", "blue")

        assert docker(lab, "w1", "swarm", "leave") == "Node left the swarm."
        assert "Removing the last manager erases" in refusal(lab, "m1", "swarm", "leave")
        assert docker(lab, "m1", "swarm", "leave", "--force") == "Node left the swarm."
        assert docker(lab, "m1", "info", "-f", "{{.Swarm.LocalNodeState}}") == "inactive"
