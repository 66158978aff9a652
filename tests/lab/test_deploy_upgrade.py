"""A project that an earlier release has deployed is deployed again during an upgrade.

Stored data: the ``swarm deploy`` of an older release stands for the specs that it has stored.
"""

from __future__ import annotations

import re

import pytest
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.lab.releases import LAST, V0_5, V0_6, V0_12, V0_13, Release, downgrade, upgrade
from support.waiting import eventually

from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

SHOP = f"""
name: shop
x-busybox: &busybox {{image: "{IMAGE}", pull_policy: never, stop_grace_period: 1s}}
services:
  db:
    <<: *busybox
    entrypoint: []
    command: sh -c 'echo start >>/data/starts; exec httpd -f -h /data'
    environment: [RELEASE, VIRTUAL_HOST=db]
    volumes: ["data:/data"]
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/starts"], interval: 1s}}
  migrate:
    <<: *busybox
    command: echo migrated
  web:
    <<: *busybox
    command: httpd -f -h /www
    ports: ["8080:80"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
  tool: {{<<: *busybox, command: sleep 1000, configs: [script]}}
  site: {{<<: *busybox, command: sleep 1000, environment: [VIRTUAL_HOST=site]}}
volumes: {{data: {{}}}}
configs: {{script: {{file: script}}}}
"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("commit", "restarts"), [(V0_5, 4), (V0_6, 1), (LAST, 0)])
def test_no_data_moves_and_restarts_are_explained(tmp_path, commit, restarts):
    release = Release.extract(commit, tmp_path / commit)
    (tmp_path / "compose.yaml").write_text(SHOP)
    (tmp_path / "script").write_text("#!/bin/sh\n")
    (tmp_path / "script").chmod(0o755)
    words = ("deploy", "--file", str(tmp_path / "compose.yaml"))
    with engine_lab("depup") as lab:
        with Release.extract(LAST, tmp_path / "daemons").daemons():
            lab.up(managers=1, workers=1)
        engines = start_engines(lab, ("m1", "w1"))
        cluster = Cluster(lab)

        def deploy(*variables):
            result = lab.run("m1", "env", *variables, "swarm", *words, timeout=240)
            assert result.returncode == 0, result.stdout + result.stderr
            return " ".join(result.stdout.split())

        def tasks(name):
            return cluster.swarm("m1", "service", "ps", "-q", "--no-trunc", f"shop_{name}")

        def starts():
            return cluster.attempt("m1", "service", "exec", "shop_db", "cat", "/data/starts").stdout

        try:
            if commit != LAST:  # which already ties the services with VIRTUAL_HOST to m1
                cluster.swarm("m1", "node", "update", "--availability", "pause", "m1")
            release.swarm(lab, "m1", *words)
            cluster.swarm("m1", "node", "update", "--availability", "active", "m1")
            before = {name: tasks(name) for name in ("db", "migrate", "web")}

            upgrade(lab, "m1")  # The worker still runs the previous release.
            lab.await_ready("m1", 2)
            plan = deploy()
            if commit != LAST:
                assert "runs only on m1: another program finds site by VIRTUAL_HOST" in plan
            if commit == V0_5:
                assert "restart service shop_tool changes configs" in plan
                assert "the config script is executable, like its file" in plan
            assert plan.count("restart service") == restarts, plan
            kept = {name for name in before if tasks(name) == before[name]}
            # 0.5 has stored another restart policy for services whose file has none.
            assert kept == (set() if commit == V0_5 else set(before))
            assert deploy().count("keep ") == 5

            assert "on w1 (Docker" not in deploy("RELEASE=2")
            eventually(starts, "start\n" * (3 if commit == V0_5 else 2))
        finally:
            destroy_engines(engines.values())


BLOG = f"""
name: blog
services:
  web:
    image: "{IMAGE}"
    pull_policy: never
    init: true
    restart: always
    command: sh -c 'echo $RELEASE >/etc/release; ${{START:-exec httpd -f -h /etc}}'
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/release"], interval: 1s}}
    deploy:
      labels: {{overswarm.discovery.fallback: "true"}}  # or the upgrade adds it, in a new release
      update_config: {{monitor: 1s}}
      placement: {{constraints: [node.hostname == m1]}}
"""
UNRECORDED = "this deployment is not recorded as a release"


class Blog:
    """A project that is deployed on ``m1``, the only host with an engine."""

    def __init__(self, lab, directory):
        self._lab = lab
        self._directory = directory
        self.file = directory / "compose.yaml"
        self.file.write_text(BLOG)

    def run(self, command, status=0):
        result = self._lab.run(
            "m1", "env", "-C", str(self._directory), *command.split(), timeout=240
        )
        output = " ".join((result.stdout + result.stderr).split())
        assert result.returncode == status, output
        return output

    def tasks(self):
        return self.run("swarm service ps -q blog_web")

    def served(self):
        return self.run("swarm service exec blog_web cat /etc/release")

    def outcomes(self):
        return self.run("swarm compose releases --format={{.Outcome}}").split()


@pytest.mark.timeout(900)
def test_releases_begin_with_the_running_state_and_do_not_prevent_a_downgrade(tmp_path):
    release = Release.extract(V0_12, tmp_path / V0_12)  # It records no releases.
    previous = Release.extract(LAST, tmp_path / LAST)
    (tmp_path / ".env").write_text("RELEASE=1\n")
    with engine_lab("adopt") as lab:
        with previous.daemons():
            lab.up(managers=1, workers=0)
        engines = start_engines(lab, ("m1",))
        blog = Blog(lab, tmp_path)
        try:
            release.swarm(lab, "m1", "deploy", "--file", str(blog.file))
            tasks = blog.tasks()
            upgrade(lab, "m1")
            lab.await_ready("m1", 1)
            assert blog.outcomes() == ["adopted"]
            assert UNRECORDED not in blog.run("swarm deploy")
            assert (blog.outcomes(), blog.tasks()) == (["adopted"], tasks)

            failure = blog.run("RELEASE=2 START=false swarm deploy", status=1)
            assert failure.endswith("run: swarm compose rollback -p blog 1")
            blog.run("swarm compose rollback")
            assert (blog.served(), blog.outcomes()) == ("1", ["succeeded", "failed", "adopted"])

            failure = blog.run("swarm compose rollback 2", status=1)
            assert failure.endswith("run: swarm compose rollback -p blog 3")
            assert "rolled back to release 3." in blog.run("swarm compose rollback")

            tasks = blog.tasks()
            downgrade(lab, "m1", previous)
            lab.await_ready("m1", 1)
            assert "keep" in previous.swarm(lab, "m1", "deploy", "--file", str(blog.file))
            assert blog.tasks() == tasks
        finally:
            destroy_engines(engines.values())


LENIENT = f"""
name: shop
services:
  db:
    image: "{IMAGE}"
    pull_policy: never
    stop_grace_period: 1s
    command: httpd -f -h /etc
    environment: [RELEASE]
    ports: ["8080:80", "8081:81"]
    secrets: [key]
    pid: host
    deploy:
      labels: {{overswarm.allow: 80 from db, overswarm.clients: office}}
secrets: {{key: {{file: key}}}}
"""


@pytest.mark.timeout(900)
def test_what_new_services_may_not_have_keeps_working(tmp_path):
    release = Release.extract(V0_13, tmp_path / V0_13)
    (tmp_path / "compose.yaml").write_text(LENIENT)
    (tmp_path / "key").write_text("private")
    (tmp_path / "key").chmod(0o600)
    words = ("deploy", "--file", str(tmp_path / "compose.yaml"))
    with engine_lab("lenup") as lab:
        with release.daemons():
            lab.up(managers=1, workers=0)
        engines = start_engines(lab, ("m1",))
        cluster = Cluster(lab)

        def tasks():
            return cluster.swarm("m1", "service", "ps", "-q", "shop_db")

        try:
            release.swarm(lab, "m1", *words)
            release.swarm(lab, "m1", "service", "update", "--clients", "8080=none", "shop_db")
            before = tasks()
            upgrade(lab, "m1")
            lab.await_ready("m1", 1)
            cluster.swarm("m1", *words)
            assert tasks() == before

            result = lab.run("m1", "env", "RELEASE=2", "swarm", *words, timeout=240)
            assert result.returncode == 0, result.stdout + result.stderr
            assert tasks() != before
            mode = ("busybox", "stat", "-c", "%a", "/run/secrets/key")
            assert cluster.swarm("m1", "service", "exec", "shop_db", *mode).strip() == "444"
            labels = cluster.swarm(
                "m1", "service", "inspect", "--format={{.Spec.Labels}}", "shop_db"
            )
            assert re.search(r"overswarm\.clients\.8080\S*:none", labels), labels
        finally:
            destroy_engines(engines.values())
