"""``swarm compose stop``, ``start``, ``restart`` and ``down``, with real engines and Compose."""

from __future__ import annotations

import json
import re

import pytest
from support.docker.shell import Shell

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

PROJECT = """
name: pause
x-busybox: &busybox {image: busybox, pull_policy: never, init: true, restart: always}
x-quick: &quick {update_config: {monitor: 500ms}}
services:
  db:
    <<: *busybox
    command: httpd -f -h /data
    volumes: ["data:/data", "/cache", "outside:/outside"]
    deploy: {<<: *quick, placement: {constraints: [node.hostname==w1]}}
  migrate:
    <<: *busybox
    restart: "no"
    command: sh -c "echo run >> /data/runs"
    volumes: ["data:/data"]
    depends_on: [db]
  web:
    <<: *busybox
    command: httpd -f -h /srv
    ports: ["8091:80"]
    secrets: [{source: key, target: /srv/key}]
    configs: [page]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {<<: *quick, replicas: 2}
  agent: {<<: *busybox, command: sleep 999, deploy: {<<: *quick, mode: global}}
volumes: {data: {}, outside: {external: true, name: pause_outside}}
secrets: {key: {environment: KEY}}
configs: {page: {content: page}}
"""
PLAIN = """
name: plain
services:
  app: {image: busybox, command: sleep 0, volumes: ["data:/data"], network_mode: none}
volumes: {data: {}}
"""
CHOICE = """
x-common: &common
  {image: busybox, pull_policy: never, command: sleep 999, stop_signal: KILL, restart: always,
   deploy: {update_config: {monitor: 100ms}}}
services:
  db: {<<: *common, volumes: ["db:/db", "old:/old"]}
  web: {<<: *common, volumes: ["web:/web"], depends_on: [db]}
  backup: {<<: *common, volumes: ["backup:/backup"], profiles: [backup]}
  gone: {<<: *common, volumes: ["gone:/gone"]}
volumes: {db: {}, old: {}, web: {}, backup: {}, gone: {}}
"""


@pytest.fixture
def sh(docker_cluster, tmp_path):
    return Shell(docker_cluster, tmp_path)


def order(output, *lines):
    positions = [output.index(line) for line in lines]
    return positions == sorted(positions)


def test_a_project_is_stopped_started_restarted_and_removed(sh, tmp_path):
    def on_worker(*words):
        return sh.hosts.lab.run("w1", "docker", *words).stdout.split()

    def containers():
        words = "ps", "-q", "--filter=name=pause_"
        return {*on_worker(*words), *sh(f"docker {' '.join(words)}").split()}

    def stored():
        services = json.loads(sh("swarm service inspect pause_web pause_db pause_agent"))
        return [(item["Spec"], item.get("PreviousSpec"), item["Endpoint"]) for item in services]

    def runs():
        return sh("swarm service exec pause_db cat /data/runs").split()

    (tmp_path / "compose.yaml").write_text(PROJECT)
    (tmp_path / ".env").write_text("KEY=key\n")
    sh.hosts.lab.run("w1", "docker", "volume", "create", "pause_outside")
    sh("docker volume create --label com.docker.compose.project=pause pause_outside")
    sh("swarm deploy")
    before = stored()

    assert order(sh("swarm compose stop"), "pause_web: stopped", "pause_db: stopping")
    assert not containers()
    assert "0/2 (stopped)" in sh("swarm service ls")
    assert "stopped: pause_agent, pause_db" in sh("swarm doctor || true")
    assert order(sh("swarm compose start web"), "pause_db: 1 of 1", "pause_web: ")
    assert "(stopped)" in sh("swarm service ls --filter name=pause_agent")
    sh.hosts.until_served("m1", "http://127.0.0.1:8091/key", "key")
    assert runs() == ["run"]

    started = containers()
    assert "use 'swarm compose run migrate'" in sh("swarm compose restart")
    assert "exec pause_agent.NODE" in sh("swarm compose exec --index 2 agent true", status=1)
    assert len(containers() - started) == 5
    assert (runs(), stored(), sh.releases("Number")) == (["run"], before, [(1,)])

    sh("swarm compose stop")
    assert "stays stopped" in sh("docker service update --force pause_agent")
    assert "start    service pause_web" in sh("swarm deploy")
    assert (len(containers()), runs(), sh.releases("Number")) == (5, ["run"], [(1,)])

    assert "use --yes" in sh("swarm compose down -v </dev/null", status=1)
    declined = sh("echo n | script -qec 'swarm compose down -v' /dev/null", status=1)
    assert "nothing was removed" in declined
    assert len(containers()) == 5
    assert order(sh("swarm compose down"), "pause_web: removed", "pause_db: stopping")
    assert not containers()
    assert "pause" not in sh("for kind in service network secret config; do docker $kind ls; done")
    assert "pause_data" in on_worker("volume", "ls", "-q")

    assert "keep: it is external" in sh("swarm compose down -v --yes")
    assert on_worker("volume", "ls", "-q", "--filter=name=pause") == ["pause_outside"]
    assert sh("docker volume ls -q --filter=name=pause").split() == ["pause_outside"]
    assert "nothing to remove" in sh("swarm compose down")
    assert "is not deployed" in sh("swarm compose start", status=1)


def test_a_stack_and_the_volumes_of_plain_compose_need_no_file(sh, tmp_path):
    (tmp_path / "plain.yaml").write_text(PLAIN)
    sh("docker-compose -f plain.yaml up")
    label = "--label com.docker.stack.namespace=plain"
    sh(f"docker volume create {label} -o type=nfs -o device=:/export plain_shared")
    sh("docker volume create --label com.docker.stack.namespace=plain_other plain_other_data")
    mount = "type=volume,src=plain_own,dst=/own,volume-label=com.docker.stack.namespace=plain"
    sh(
        f"docker service create -d --no-resolve-image --name plain_db {label} --mount {mount}"
        " --init --label overswarm.sticky=true --update-monitor 500ms busybox sleep 999"
    )
    for command in "start", "stop", "start db":
        sh(f"swarm compose -p plain {command}")
    assert "no such service" in sh("swarm compose -p plain stop web", status=1)
    assert "plain_db.1" in sh("swarm service homes")

    assert "keep: it is shared storage" in sh("swarm compose -p plain down -v -y")
    volumes = sh("docker volume ls -q --filter name=plain").split()
    assert volumes == ["plain_other_data", "plain_shared"]
    assert "plain_own" not in sh.hosts.lab.run("w1", "docker", "volume", "ls").stdout
    assert "plain_db" not in sh("swarm service homes")


def test_nothing_is_removed_that_compose_keeps(sh, tmp_path):
    def remains(project, command):
        sh(f"COMPOSE_PROJECT_NAME={project} {command}")
        listing = "docker service ls --format '{{.Name}}'; docker ps -a --format '{{.Names}}'"
        services = re.findall(rf"(?m)^{project}[-_]([a-z]+)(?:-1)?$", sh(listing))
        return sorted(services), re.findall(rf"(?m)^{project}_(.*)", sh("docker volume ls -q"))

    def expect(command, services, volumes):
        expected = services.split(), volumes.split()
        assert remains("theirs", f"docker-compose {command}") == expected
        assert remains("ours", f"swarm compose {command.replace(' -v', ' -vy')}") == expected

    (tmp_path / ".env").write_text("COMPOSE_FILE=live.yaml\n")
    (tmp_path / "live.yaml").write_text(CHOICE)
    expect("--profile backup up -d", "backup db gone web", "backup db gone old web")
    edited = re.sub(r', "old:/old"|  gone: .*\n', "", CHOICE)
    (tmp_path / "live.yaml").write_text(edited)
    expect("down -v db", "backup gone web", "backup gone old web")
    expect("down -v", "backup gone", "backup gone old")
    expect("up -d --remove-orphans", "backup db web", "backup db gone old web")
    expect("--profile '*' down -v", "", "gone old")
    sh("docker volume rm {ours,theirs}_{gone,old}")
