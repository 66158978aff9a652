"""The shared swarm is empty for each test, whatever the previous one has left in it."""

import pytest
from support.docker.reset import reset

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

LEFTOVERS = """
docker network create -d overlay --attachable wide
echo text | docker secret create key -
echo text | docker config create page -
docker service create -d --no-resolve-image --name web --mode global --network wide -p 8088:80 \\
    --secret key --config page --mount src=data,dst=/data --init busybox sleep 900
"""


def test_a_reset_removes_objects_that_are_in_use(docker_cluster):
    hosts = docker_cluster

    def objects():
        kinds = [("m1", kind) for kind in ("service", "secret", "config")]
        kinds += [(host, kind) for host in hosts.engines for kind in ("network", "volume")]
        found = {(host, kind): hosts.docker(host, kind, "ls", "-q") for host, kind in kinds}
        for host in hosts.engines:
            found[host, "container"] = hosts.docker(host, "ps", "-aq")
            names = hosts.docker(host, "network", "ls", "--format={{.Name}}").split()
            found[host, "network"] = set(names) - {"ingress", "docker_gwbridge"}
        return found

    before = objects()
    assert hosts.lab.run("m1", "sh", "-ec", LEFTOVERS).returncode == 0
    hosts.until("m1", ["service", "ls", "--format={{.Replicas}}"], "2/2")
    hosts.docker("w1", "network", "create", "near")
    hosts.docker("w1", "create", "--network=near", "-v", "/anonymous", "busybox", "ls")
    hosts.docker("w1", "run", "-d", "--network=wide", "busybox", "sleep", "900")
    assert not [kind for kind, found in objects().items() if found == before[kind]]
    reset(hosts)
    assert objects() == before
