"""A project moves from plain Compose to the swarm and back, with real engines and Compose."""

from __future__ import annotations

import pytest
from support.docker.shell import Shell

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

PROJECT = """
x-busybox: &busybox {image: busybox, pull_policy: never, init: true, restart: always}
x-quick: &quick {update_config: {monitor: 100ms}}
services:
  db:
    <<: *busybox
    image: moving-db
    command: httpd -f -h /db
    ports: ["8093:80"]
    volumes: ["data:/data"]
    networks: {default: {aliases: [store]}, fixed: {ipv4_address: 172.29.7.9}}
    deploy: *quick
  web:
    <<: *busybox
    command: sleep 999
    volumes: [/cache]
    depends_on: [db]
    deploy: {<<: *quick, replicas: 2}
  check:
    <<: *busybox
    restart: "no"
    command: sh -c "${CHECK:-exit}"
    depends_on: [db]
    deploy: {mode: replicated-job}
  backup: {<<: *busybox, command: sleep 999, profiles: [backup]}
networks: {fixed: {ipam: {config: [{subnet: 172.29.7.0/24}]}}}
volumes: {data: {}}
"""
KEEP = """
services: {db: {volumes: ["db:/db"]}}
volumes: {db: {external: true, name: %s}}
"""
STATE = (
    "docker inspect -f '{{.Id}} {{.State.Status}} {{.HostConfig.RestartPolicy.Name}}"
    "{{range $name, $_ := .NetworkSettings.Networks}} {{$name}}{{end}}'"
    " $(docker-compose --profile backup ps -aq) | sort"
)
OBJECTS = "docker service ls -q; docker config ls -q; docker volume ls -q"
HANG = "CHECK='touch /begun; sleep 999' swarm deploy --yes"
BEGUN = "timeout 120 sh -c 'until swarm compose exec -T check ls /begun; do sleep 0.2; done'"


@pytest.fixture
def sh(docker_cluster, tmp_path, request):
    """Run the project under Compose, with data in every kind of volume."""
    sh = Shell(docker_cluster, tmp_path)
    (tmp_path / "compose.yaml").write_text(f"name: {request.param}{PROJECT}")
    base = sh("docker create busybox sh").strip()
    sh(f"docker commit -c 'VOLUME /db' {base} moving-db && docker rm {base}")
    sh("docker-compose up -d && docker-compose create backup")
    sh("docker-compose exec -T db sh -c 'echo one >/db/rows; echo named >/data/rows'")
    for index in (1, 2):
        sh(f"docker-compose exec -T --index {index} web sh -c 'echo web{index} >/cache/own'")
    return sh


def expect_rows(sh, rows):
    sh.hosts.until_served("m1", "http://127.0.0.1:8093/rows", rows)


def fail_to_move(sh):
    said = sh("CHECK='exit 3' swarm deploy --yes", status=1)
    assert "non-zero exit (3)" in said
    assert "is back under Compose" in said


def expect_compose(sh, before):
    assert sh(STATE) == before
    expect_rows(sh, "one\n")
    for name in ("db", "store"):
        assert sh(f"docker-compose exec -T web wget -qO- http://{name}/rows") == "one\n"
    assert sh("docker-compose exec -T db wget -qO- http://172.29.7.9/rows") == "one\n"


@pytest.mark.parametrize("sh", ["moving"], indirect=True)
def test_a_project_moves_with_all_its_volumes_or_runs_as_before(sh, tmp_path):
    sh("docker wait moving-check-1")
    before, objects = sh(STATE), sh(OBJECTS)
    refusal = sh("swarm deploy </dev/null", status=1)
    assert "--yes" in refusal
    assert "compose down" not in refusal
    plan = sh("swarm deploy --dry-run")
    assert "container moving-db-1 by moving_db, with its anonymous volumes at /db" in plan

    fail_to_move(sh)
    expect_compose(sh, before)
    assert sh(OBJECTS) == objects
    sh("docker-compose exec -T db sh -c 'echo two >>/db/rows'")

    sh("swarm compose up -d -y")
    expect_rows(sh, "one\ntwo\n")
    assert sh("swarm compose exec -T db cat /data/rows") == "named\n"
    for index in (1, 2):
        assert sh(f"swarm compose exec -T --index {index} web cat /cache/own") == f"web{index}\n"
    names = "docker ps -a --filter name=moving- --format '{{.Names}}'; docker config ls -q"
    assert sh(names).split() == ["moving-backup-1"]
    sh("swarm deploy </dev/null")

    # The manual's way back
    mounts = sh(
        "docker ps -q --filter label=com.docker.stack.namespace=moving | xargs docker inspect"
        """ -f '{{.Name}}{{range .Mounts}} {{.Name}}:{{.Destination}}{{end}}'"""
    )
    (volume,) = [word[:-4] for word in mounts.split() if word.endswith(":/db")]
    (tmp_path / "compose.override.yaml").write_text(KEEP % f'"{volume}"')
    sh("swarm compose down && docker-compose up -d")
    expect_rows(sh, "one\ntwo\n")


@pytest.mark.release
@pytest.mark.parametrize("sh", ["broken"], indirect=True)
def test_an_interrupted_move_is_undone_even_by_a_later_command(sh):
    sh("docker wait broken-check-1")
    before = sh(STATE)
    sh(f"{{ {HANG} & }} && {BEGUN}; kill $!; wait $!", status=130)
    expect_compose(sh, before)

    closed = sh("swarm deploy --yes 2>&1 | sed '/release 1/q'")
    assert "container broken-db-1: stopping" in closed
    expect_compose(sh, before)

    sh(f"{{ {HANG} & }} && {BEGUN}; kill -KILL $!")
    assert set(sh(STATE).split()).isdisjoint({"running", "always"})
    sh("swarm service rm broken_check")
    fail_to_move(sh)
    expect_compose(sh, before)


@pytest.mark.release
def test_a_project_on_another_node_is_not_started_empty(docker_cluster, tmp_path):
    file = tmp_path / "compose.yaml"
    service = "{image: busybox, pull_policy: never, command: sleep 0, volumes: [/db]}"
    file.write_text(f"{{name: elsewhere, services: {{db: {service}}}}}")
    assert docker_cluster.lab.run("w1", "docker-compose", "-f", str(file), "up").returncode == 0
    said = Shell(docker_cluster, tmp_path)("swarm deploy --yes", status=1)
    assert "Compose has containers of elsewhere on w1 (db)" in said
