"""A project that an earlier release has deployed is deployed again during an upgrade."""

from __future__ import annotations

import pytest
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.lab.releases import LAST, V0_5, V0_6, Release, upgrade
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
@pytest.mark.parametrize(("commit", "restarts"), [(V0_5, 2), (V0_6, 1), (LAST, 0)])
def test_no_data_moves_and_restarts_are_explained(tmp_path, commit, restarts):
    release = Release.extract(commit, tmp_path / commit)
    (tmp_path / "compose.yaml").write_text(SHOP)
    (tmp_path / "script").write_text("#!/bin/sh\n")
    (tmp_path / "script").chmod(0o755)
    words = ("deploy", "--file", str(tmp_path / "compose.yaml"))
    with engine_lab("depup") as lab:
        with release.daemons():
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

            upgrade(lab, "m1")  # The worker still runs the old release.
            lab.await_ready("m1", 2)
            plan = deploy()
            if commit != LAST:
                assert "runs only on m1: another program finds site by VIRTUAL_HOST" in plan
            if commit == V0_5:
                assert "restart service shop_tool changes configs" in plan
                assert "the config script is executable, like its file" in plan
            assert plan.count("restart service") == restarts
            assert {name: tasks(name) for name in before} == before
            assert deploy().count("keep ") == 5

            plan = deploy("RELEASE=2")
            assert ("on w1 (Docker or an older release)" in plan) is (commit == V0_5)
            eventually(starts, "start\nstart\n")
        finally:
            destroy_engines(engines.values())
