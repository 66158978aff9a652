"""No replica loses its data or gets a second writer, whichever client has created its service."""

from __future__ import annotations

import json

import pytest
from support.docker.docker_clients import docker_lab
from support.docker.replica_data import HOSTS, History
from support.docker.shell import Shell
from support.lab.reboots import cut_power
from support.lab.releases import LAST, Release, upgrade
from support.manual import example
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

SLEEP = "--detach --no-resolve-image --stop-signal KILL --restart-delay 100ms"


def make_image(engine, name, script="true"):
    engine.docker("run", "--name=layer", "--network=none", "busybox", "sh", "-c", script)
    engine.docker("commit", "--change=VOLUME /data", "layer", name)
    engine.docker("rm", "layer")


def task_of(engine, service, other_than=""):
    """Wait for a service's only running container, and return its ID."""
    label = f"--filter=label=com.docker.swarm.service.name={service}"
    found = eventually(
        lambda: engine.docker("ps", "-q", label).split(),
        lambda ids: len(ids) == 1 and ids != [other_than],
    )
    return found[0]


@pytest.mark.release
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(("seed", "rounds"), [(0, 1), (1, 2), (2, 2), (3, 2)])
def test_a_random_history(seed, rounds, tmp_path):
    with docker_lab("data", *HOSTS) as hosts:
        hosts.form(*HOSTS)

        def reboot():
            cut_power(hosts.lab, HOSTS)
            for engine in hosts.engines.values():
                engine.start()
            hosts.lab.await_ready("m1", len(HOSTS))

        history = History(hosts, tmp_path, seed, reboot)
        history.play(rounds)
        history.remove()


def test_a_new_image_with_files_gets_a_new_volume(docker_cluster, tmp_path):
    sh, engine = Shell(docker_cluster, tmp_path), docker_cluster.engines["w1"]
    for version in 1, 2:
        make_image(engine, f"code:{version}", f"mkdir -p /data/app; echo {version} >/data/app/code")
    options = f"{SLEEP} --constraint node.hostname==w1 --mount dst=/tmp"
    sh(f"docker service create {options} --name site code:1 sleep 999")
    first = task_of(engine, "site")
    engine.docker("exec", first, "sh", "-c", "echo own >/data/app/file; echo >/tmp/lock")

    sh("docker service update --detach --no-resolve-image --image code:2 site")
    second = task_of(engine, "site", first)
    assert engine.docker("exec", second, "sh", "-c", "cat /data/app/*").split() == ["2"]
    sh("docker service rollback --detach site")
    third = task_of(engine, "site", second)
    assert engine.docker("exec", third, "sh", "-c", "cat /data/app/*; ls /tmp").split() == [
        "1",
        "own",
    ]
    sh("docker service rm site")
    eventually(lambda: engine.docker("volume", "ls", "-q").split(), [])


def test_a_new_replica_starts_where_its_volume_has_files(docker_cluster, tmp_path):
    sh, engines = Shell(docker_cluster, tmp_path), docker_cluster.engines
    places = {"1": "w1", "2": "w1", "3": "m1"}  # The scheduler would separate the first two.
    for slot, host in places.items():
        volume = f"--volume=old-{slot}:/data"
        engines[host].docker(
            "run", "--rm", "--network=none", volume, "busybox", "sh", "-c", ">/data/db"
        )
    engines["m1"].docker("volume", "create", "old-1")
    mount = "--mount 'src=old-{{.Task.Slot}},dst=/data'"
    sh(f"docker service create {SLEEP} {mount} --replicas 2 --name old busybox sleep 999")
    sh("docker service scale --detach old=3")

    def running():
        form = "{{.Name}} {{.Node}} {{.CurrentState}}"
        rows = map(str.split, sh(f"docker service ps --format '{form}' old").splitlines())
        return {row[0].removeprefix("old."): row[1] for row in rows if "Running" in row}

    eventually(running, places)


def test_a_generated_name_that_a_user_has_mounted_is_never_deleted(docker_cluster, tmp_path):
    sh, engine = Shell(docker_cluster, tmp_path), docker_cluster.engines["w1"]
    make_image(engine, "rescue")
    volume = engine.docker("volume", "create").strip()
    options = f"{SLEEP} --constraint node.hostname==w1 --mount src={volume},dst=/data"
    sh(f"docker service create {options} --name rescue rescue sleep 999")
    first = task_of(engine, "rescue")
    sh("docker service update --detach --mount-rm /data rescue")
    task_of(engine, "rescue", first)
    sh("docker service rm rescue")
    eventually(lambda: engine.docker("ps", "-aq").split(), [])
    eventually(lambda: engine.docker("volume", "ls", "-q").split(), [volume])


def test_the_volume_of_a_deployed_image_is_handled_like_any_other_data(docker_cluster, tmp_path):
    sh, engines = Shell(docker_cluster, tmp_path), docker_cluster.engines
    make_image(engines["m1"], "store")

    def write(host):
        deploy = {"placement": {"constraints": [f"node.hostname=={host}"] if host else []}}
        db = {"image": "store", "pull_policy": "never", "command": "sleep 999", "deploy": deploy}
        project = {"name": "own", "services": {"db": db | {"stop_signal": "KILL"}}}
        (tmp_path / "compose.yaml").write_text(json.dumps(project))

    write("w1")
    sh("swarm deploy && swarm compose exec -T db sh -c 'echo orders >/data/rows'")
    write("m1")
    assert "its data is on w1" in sh("swarm deploy", status=1)
    sh("swarm compose down")
    assert "its data is on w1" in sh("swarm deploy --dry-run", status=1)
    write("")
    sh("swarm deploy")
    assert "orders" in sh("swarm compose run -T db cat /data/rows")
    assert "would start a second" in sh("swarm compose run -T db", status=125)
    sh("swarm compose stop")
    assert "m1 lacks the data in own_db_" in sh("swarm service release own_db.1 --to m1", status=1)
    sh("swarm compose down -v --yes db")
    assert engines["w1"].docker("volume", "ls", "-q").split() == []
    assert sh("swarm service homes -q") == ""


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_volumes_of_the_last_release_survive_the_upgrade(tmp_path):
    release = Release.extract(LAST, tmp_path / LAST)
    with release.daemons():
        lab = docker_lab("dup", *HOSTS)
        hosts = lab.__enter__()
    try:
        hosts.form(*HOSTS)
        sh, worker = Shell(hosts, tmp_path), hosts.engines["w1"]
        for engine in hosts.engines.values():
            make_image(engine, "store")
        settings = {"image": "store", "pull_policy": "never", "command": "sleep 999"}
        settings |= {"stop_signal": "KILL", "environment": ["VERSION"]}
        settings["deploy"] = {
            "update_config": {"order": "start-first"}
        }  # 0.13 then lists no volume
        for project in "kept", "down":
            content = json.dumps({"name": project, "services": {"db": settings}})
            (tmp_path / f"{project}.yaml").write_text(content)
        sh("docker node update --availability pause m1")
        sh(f"docker service create {SLEEP} --name plain store sleep 999")
        sh(f"docker service create {SLEEP} --name named --mount src=own,dst=/data store sleep 999")
        for project in "kept", "down":
            release.swarm(hosts.lab, "m1", "deploy", "-f", str(tmp_path / f"{project}.yaml"))
        before = {name: task_of(worker, name) for name in ("plain", "named", "kept_db", "down_db")}
        for name, container in before.items():
            worker.docker("exec", container, "sh", "-c", f"echo {name} >/data/rows")
        sh("docker node update --availability active m1")

        assert sh(example("list-services-with-volumes")) == "named own\n"
        for host in HOSTS:
            upgrade(hosts.lab, host)
        homes = ["down_db.1", "kept_db.1", "named.1"]
        eventually(lambda: sh("swarm service homes -q").split(), homes)
        sh("swarm deploy -f kept.yaml")
        assert {name: task_of(worker, name) for name in before} == before

        sh("docker service update --detach --force plain && docker service update -d --force named")
        sh("VERSION=2 swarm deploy -f kept.yaml")
        sh("swarm compose -f down.yaml down && swarm deploy -f down.yaml")
        for name, old in before.items():
            assert worker.docker(
                "exec", task_of(worker, name, old), "cat", "/data/rows"
            ).split() == [name]
        sh("docker service rm plain")
        sh("swarm compose -p kept down -v --yes && swarm compose -p down down -v --yes")
        eventually(lambda: worker.docker("volume", "ls", "-q").split(), ["own"])
    finally:
        lab.__exit__(None, None, None)
