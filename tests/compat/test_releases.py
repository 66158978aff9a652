"""A cluster of the previous release is upgraded while it runs."""

from __future__ import annotations

from functools import partial

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.releases import LAST, Release, source_of, upgrade
from support.lab.stored_objects import SERVER, StoredObjects
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(400)]


def running(swarm) -> list[str]:
    lines = swarm("service", "ps", "--format", "{{.ID}} {{.CurrentState}}", "web").splitlines()
    return sorted(line.split()[0] for line in lines if line.split()[1] == "Running")


def test_a_running_cluster_keeps_its_objects_tasks_and_containers(tmp_path):
    release = Release.extract(LAST, tmp_path / LAST)
    with clean_lab("rel") as lab:
        with release.daemons():
            lab.up(managers=1, workers=1)
        assert source_of(lab, "m1") == source_of(lab, "w1") == release.source
        cluster, objects = Cluster(lab), StoredObjects(release, lab, "w1", tmp_path)
        objects.create(replicas=2)
        box = ("-d", "--name=box", "--network=blue", "-p9000:8000", *SERVER)
        release.process(lab, "w1", "run", *box)
        old = partial(release.swarm, lab, "m1")
        tasks = eventually(lambda: running(old), lambda tasks: len(tasks) == 2)
        before = objects.read()

        for host in ("m1", "w1"):
            upgrade(lab, host)
        lab.await_ready("m1", 2)

        assert cluster.eventually_fetches("m1", "blue", "http://box:8000/hostname")
        assert objects.read() == before
        assert running(partial(cluster.swarm, "m1")) == tasks
        objects.check_lease()
        objects.check_in_use()
