"""No replica starts on a lost node's successor without its data."""

import re

import pytest
from support.docker.docker_clients import docker_lab
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(400)]


def test_the_successor_is_asked_for_each_replicas_volume(tmp_path):
    with docker_lab("heir", "m1") as hosts:

        def shell(script):
            result = hosts.lab.run("m1", "sh", "-ec", f"cd {tmp_path}; {script}", timeout=200)
            assert result.returncode == 0, result.stderr
            return result.stdout + result.stderr

        hosts.form("m1")
        shell(
            "docker service create -d --name db -l overswarm.sticky=true --replicas 3"
            " --no-resolve-image"
            " --stop-signal KILL --mount 'src=data{{.Task.Slot}},dst=/data' busybox"
            " sh -c 'echo > /data/file; sleep 900'"
        )
        shell("swarm service create -d --name gone --sticky -- sleep 900")
        slots = ["db.1", "db.2", "db.3", "gone.1"]
        eventually(lambda: shell("swarm service homes -q").split(), slots)
        shell("swarm service rm gone")
        shell("echo a-long-passphrase > phrase; swarm backup --passphrase-file phrase backup")
        assert "m1 is not a lost node" in shell("! swarm node replace m1 self")
        shell("swarm leave --force; swarm restore --passphrase-file phrase backup")
        shell("docker container prune -f; docker volume rm data2 data3; docker volume create data2")

        new = shell("docker info --format {{.Swarm.NodeID}}").strip()
        objections = "m1 lacks the data in data3; these are empty on m1: data2, so nothing was"
        assert objections in shell("! swarm node replace m1 self")
        assert objections in shell(f"! swarm service release db.1 db.2 db.3 --to {new}")
        shell("docker run --rm -v data3:/data busybox sh -c 'echo >/data/file'")
        assert "these are empty on m1: data2," in shell("! swarm node replace m1 self")
        assert "available" not in shell("swarm service homes")

        shell("docker run --rm -v data2:/data busybox sh -c 'echo >/data/file'")
        shell(f"swarm service release db.2 --to {new}")
        moved = shell("swarm node replace m1 self")
        assert "their homes stay (gone)" in moved
        assert "available" not in shell("swarm service homes gone")
        shell(moved.partition("remove the lost node: ")[2].splitlines()[0])
        eventually(lambda: len(shell("docker ps -q").split()), 3)
        (command,) = re.findall("'(swarm node replace .*)'", moved)
        shell("! " + command.replace("NODE --force", "self"))
        shell(command.replace("NODE", "self"))
        assert "available" in shell("swarm service homes gone")
