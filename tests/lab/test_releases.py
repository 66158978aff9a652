"""Releases and rollbacks of a project, with real engines and the real Compose."""

from __future__ import annotations

import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.docker.shell import Shell
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

COMMON = """
x-busybox: &busybox {image: busybox, pull_policy: never, init: true, restart: always}
x-quick: &quick {restart_policy: {delay: 100ms}, update_config: {monitor: 1s, order: start-first}}
"""
SHOP = f"""{COMMON}
name: back
services:
  migrate:
    <<: *busybox
    restart: "no"
    command: sh -c "echo $RELEASE >> /data/runs"
    volumes: ["data:/data"]
  web:
    <<: *busybox
    command: sh -c 'echo $RELEASE > /srv/release; ${{START:-exec httpd -f -h /srv}}'
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/release"], interval: 500ms}}
    ports: ["8089:80"]
    volumes: ["data:/srv/data:ro"]
    secrets: [{{source: key, target: /srv/key}}]
    configs: [{{source: page, target: /srv/page}}]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy: *quick
  old: {{<<: *busybox, command: sleep 999, profiles: [old], secrets: [own], deploy: *quick}}
  new: {{<<: *busybox, command: sleep 999, profiles: [new], deploy: *quick}}
volumes: {{data: {{}}}}
secrets: {{key: {{environment: KEY}}, own: {{environment: OWN}}}}
configs: {{page: {{content: "page $RELEASE"}}}}
"""
GATED = f"""{COMMON}
name: gated
services:
  app:
    <<: *busybox
    command: sh -c 'until [ -e /gate/$RELEASE ]; do sleep 0.1; done; exec httpd -f -h /etc'
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/hostname"], interval: 500ms}}
    volumes: ["./gate:/gate:ro"]
    deploy: *quick
"""


@pytest.fixture
def sh(docker_cluster, tmp_path):
    return Shell(docker_cluster, tmp_path)


def test_a_project_returns_to_its_last_good_release(sh, tmp_path):
    def expect(**pages):
        for page, content in pages.items():
            url = f"http://127.0.0.1:8089/{page.replace('_', '/')}"
            sh.hosts.until_served("m1", url, content)

    def serving():
        return sh("docker ps -q --filter name=back_web --filter health=healthy")

    (tmp_path / "compose.yaml").write_text(SHOP)
    (tmp_path / ".env").write_text("KEY=first\nOWN=own\nRELEASE=0\n")
    git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    for words in ["init", "-q"], ["add", "."], ["commit", "-qm", "Begin"]:
        subprocess.run([*git, *words], check=True)
    commit = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()

    assert "is not deployed" in sh("swarm compose releases", status=1)
    sh("RELEASE=1 SUDO_USER=alice swarm deploy --profile old")
    sh("RELEASE=1 swarm deploy --profile old")
    assert sh.releases("Number", "User", "Commit", "Outcome") == [(1, "alice", commit, "succeeded")]
    assert "no good release before" in sh("swarm compose rollback", status=1)

    (tmp_path / ".env").write_text("KEY=second\nOWN=own\nRELEASE=0\n")
    (tmp_path / "compose.yaml").write_text(re.sub("  old: .*\n", "", SHOP))
    sh("RELEASE=2 swarm deploy --profile new --prune")
    eventually(lambda: len(serving().split()), 1, seconds=60)  # The old task may still drain.
    task = serving()
    for release in 3, 4:
        failure = sh(f"RELEASE={release} START=false swarm deploy --profile new", status=1)
    previous = sh("docker service inspect -f '{{json .PreviousSpec}}' back_web")
    assert "echo 2 > /srv/release" in previous.replace("\\u003e", ">")

    command = re.search("run: (swarm compose rollback .*)", failure)[1]
    assert "skip     job back_migrate" in sh(f"cd / && {command} --dry-run")
    assert len(sh.releases("Number")) == 4
    sh(f"cd / && {command}")
    assert serving() == task

    plan = " ".join(sh("swarm compose rollback").split())
    assert "keeps the current contents of the secret /srv/key" in plan
    assert sorted(sh.services("back")) == ["back_migrate", "back_old", "back_web"]
    expect(release="1\n", page="page 1", key="second", data_runs="1\n2\n3\n4\n")
    assert sh.releases("Number", "Outcome", "Restores", "Commit")[:3] == [
        (6, "succeeded", 1, commit),
        (5, "succeeded", 2, f"{commit}-dirty"),
        (4, "failed", 0, f"{commit}-dirty"),
    ]
    assert len(sh("docker secret ls -q").split()) == 2

    failure = sh("RELEASE=7 START=false swarm deploy --rollback-on-failure --prune", status=1)
    assert failure.strip().endswith("back is rolled back to release 6")
    assert sorted(sh.services("back")) == ["back_migrate", "back_old", "back_web"]
    expect(release="1\n", data_runs="1\n2\n3\n4\n7\n")

    sh("swarm stack rm back")
    assert "is not deployed" in sh("swarm compose releases", status=1)


def test_deployments_of_one_project_take_turns(sh, tmp_path):
    (tmp_path / "compose.yaml").write_text(GATED)
    (tmp_path / "gate").mkdir()
    log = tmp_path / "second.log"

    def outcomes():
        result = sh.hosts.lab.run(
            "m1", "swarm", "compose", "-p", "gated", "releases", "--format={{.Outcome}}"
        )
        return result.stdout.splitlines()

    with ThreadPoolExecutor() as pool:
        first = pool.submit(sh, "RELEASE=1 SUDO_USER=alice swarm deploy")
        try:
            eventually(outcomes, ["in progress"], seconds=60)
            refusal = sh("swarm compose rollback --timeout 1s", status=1)
            assert "still being changed by a deployment by alice on" in refusal
            pid = shlex.quote(str(tmp_path / "pid"))
            deploy = "env --default-signal=INT RELEASE=2 swarm deploy --timeout 90s"
            second = pool.submit(sh, f"echo $$ > {pid}; exec {deploy} &> {log}", 130)
            eventually(lambda: log.exists() and "waiting for a depl" in log.read_text(), True)
            assert outcomes() == ["in progress"]
        finally:
            (tmp_path / "gate/1").touch()
        first.result()
        try:
            eventually(outcomes, ["in progress", "succeeded"], seconds=60)
        finally:
            sh(f"kill -INT $(cat {pid})")
        second.result()
    assert outcomes() == ["interrupted", "succeeded"]
    sh("swarm compose rollback --timeout 60s")


@pytest.mark.release
def test_an_overtaken_deployment_does_not_undo_the_later_one(sh, tmp_path):
    (tmp_path / "compose.yaml").write_text(GATED.replace("name: gated", "name: late"))
    (tmp_path / "gate").mkdir()
    for release in "13":
        (tmp_path / "gate" / release).touch()
    sh("RELEASE=1 swarm deploy")
    with ThreadPoolExecutor() as pool:
        command = "echo $$ > pid; RELEASE=2 exec swarm deploy --rollback-on-failure"
        suspended = pool.submit(sh, command, 1)
        eventually(lambda: "/gate/2" in sh("swarm service inspect late_app"), True)
        sh("kill -STOP $(cat pid)")
        try:
            sh("RELEASE=3 swarm deploy")
        finally:
            sh("kill -CONT $(cat pid)")
        output = suspended.result()
    assert "has taken over project late" in output
    assert "swarm compose rollback" not in output
    assert sh.releases("Outcome") == [("succeeded",), ("interrupted",), ("succeeded",)]
