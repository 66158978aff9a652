"""The main job on two hosts, for the tests of each supported kernel."""

from __future__ import annotations

import shlex

from kernel.encrypted_lab import EncryptedLab
from kernel.test_engine import CALL_SECONDS
from support.lab.cluster import Cluster
from support.lab.doctor import Report
from support.lab.labs import clean_lab
from support.waiting import eventually

HOSTS = ("m1", "w1")
FETCH = "busybox timeout 3 busybox wget -qO /dev/null"


def run(monkeypatch):
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    with clean_lab("main") as lab:
        lab.build(HOSTS)
        site = EncryptedLab(lab)
        cluster = Cluster(lab)
        for host in HOSTS:
            site.start_container(host)
        for command in (
            "network create --attachable --label overswarm.policy=enforce blue",
            (
                "service create -d --name web --network blue --constraint node.hostname==w1"
                " -p 8080:8000 --label 'overswarm.allow=8000 from any'"
                " -- sh -c 'busybox httpd -p 9000 -h /etc; exec busybox httpd -f -p 8000 -h /etc'"
            ),
            "process run -d --name client --network blue -- sleep 9999",
        ):
            cluster.swarm("m1", *shlex.split(command))
        check_traffic(site)
        for host in reversed(HOSTS):
            lab.kill(host)
            lab.start(host)
        lab.await_ready("m1", 2)
        check_traffic(site)
        eventually(
            lambda: cluster.attempt("m1", "flows").stdout,
            lambda flows: "8000/tcp" in flows and "9000/tcp" in flows,
            seconds=15,
        )
        report = eventually(lambda: Report(lab, "m1"), lambda it: it.works, seconds=15)
        assert {"published", "names"} <= report.passed, report
        assert "side job" not in repr(report)
        assert "egress hook" not in repr(report)


def check_traffic(site):
    """Use encryption under a wiretap, names, a virtual address, the routing mesh and a policy."""

    def fetches(prefix, target):
        command = f"{prefix} {FETCH} http://{target}/hostname"
        return site.lab.run("m1", *command.split()).returncode == 0

    site.await_connection()
    site.transfer()
    client = "swarm process exec client"
    ways = [(client, "web:8000"), (client, "tasks.web:8000")]
    ways += [("", f"{site.lab.state.require(host).address}:8080") for host in HOSTS]
    for way in ways:
        eventually(lambda way=way: fetches(*way), True, seconds=15)
    assert not fetches(client, "web:9000")
