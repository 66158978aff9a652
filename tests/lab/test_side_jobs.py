"""An unexpected error in a side job ends only that job."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.lab.cluster import Cluster
from support.lab.doctor import Report
from support.lab.failing_jobs import FUNCTIONS
from support.lab.labs import clean_lab
from support.lab.nodes import await_active, info
from support.waiting import eventually

from agent.lifecycle.side_jobs import SideJob

pytestmark = [pytest.mark.lab, pytest.mark.long]

SITE = """
import sys
if "agent" in sys.orig_argv:
    from support.lab import failing_jobs
    failing_jobs.install({!r})
"""


def test_the_node_goes_on_and_the_doctor_names_each_job(tmp_path, monkeypatch):
    assert set(FUNCTIONS) == set(SideJob)
    (tmp_path / "sitecustomize.py").write_text(SITE.format(str(tmp_path)))
    with clean_lab("side") as lab:
        lab.build(["m1", "w1"])
        lab.kill("w1")
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", f"{tmp_path}:{Path(__file__).parents[1]}")
            lab.start("w1")
        lab.form(["m1", "w1"])
        cluster = Cluster(lab)
        await_active(cluster, "w1")
        create = "service create --detach=false --name web --constraint node.hostname==w1 -p 80:80"
        cluster.swarm("m1", *create.split(), "--", "sh", "-c", "echo up; exec busybox httpd -f")
        started = info(cluster, "w1").started_at
        tasks = cluster.swarm("m1", "service", "ps", "-q", "web")

        (tmp_path / "fail").touch()
        eventually(lambda: [job for job in SideJob if not (tmp_path / job).exists()], [])
        eventually(lambda: cluster.attempt("m1", "service", "exec", "web", "true").returncode, 0)
        assert "up" in cluster.swarm("m1", "service", "logs", "web")
        for host in ("m1", "w1"):
            report = eventually(lambda host=host: Report(lab, host), lambda it: it.works)
            text = "".join(report.lines("warning", names=None))
            counts = {job: text.count(f"'{job}' has failed with KeyError") for job in FUNCTIONS}
            assert counts == dict.fromkeys(FUNCTIONS, 1), report
        assert info(cluster, "w1").started_at == started
        assert cluster.swarm("m1", "service", "ps", "-q", "web") == tasks
