"""``swarm deploy`` with real engines and the real Compose."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.docker.buildx import install_buildx
from support.docker.docker_clients import docker_lab
from support.lab import round_trips
from support.lab.releases import stop
from support.waiting import eventually

from swarmctl.deploy.files import PROJECT_LABEL

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

SHOP = """
services:
  migrate:
    image: busybox
    pull_policy: never
    command: sh -c "echo run >> /data/runs; echo migrating; exit ${STATUS:-0}"
    volumes: ["data:/data"]
    network_mode: bridge
  web:
    build: .
    init: true
    command: sh -c 'echo "$$TEXT" > text; cat key >> own/keys; exec httpd -f -h /srv'
    environment: {TEXT: "$$1 {{.Name}}"}
    ports: ["127.0.0.1:8088:80"]
    volumes: ["data:/srv/data:ro"]
    secrets: [{source: key, target: /srv/key}]
    security_opt: [no-new-privileges]
    shm_size: 8m
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy:
      update_config: {monitor: 1s}
volumes: {data: {}}
secrets: {key: {file: key}}
"""
FAILING = """
services:
  app:
    image: busybox
    pull_policy: never
    init: true
    command: [sh, -c, "${COMMAND}"]
    deploy:
      restart_policy: {delay: 100ms}
      update_config: {failure_action: "${ACTION:-pause}"}
      placement: {constraints: ["node.role==${ROLE:-worker}"]}
"""
ONE_HOST = """
name: mapped
x-busybox: &busybox {image: busybox, pull_policy: never, init: true}
services:
  prepare:
    <<: *busybox
    command: sh -c 'echo run >> /shared/runs; until [ -e /shared/finish ]; do sleep 0.2; done'
    volumes: ["./shared:/shared"]
  app:
    <<: *busybox
    command: httpd -f -h /etc
    hostname: mapped-app
    container_name: legacy
    tmpfs: ["/scratch:size=1m"]
    shm_size: 8m
    networks: {default: {ipv4_address: 172.29.0.2}}
    depends_on: {prepare: {condition: service_completed_successfully}}
networks: {default: {ipam: {config: [{subnet: 172.29.0.0/24}]}}}
"""
ASSUMING = """
name: assume
x-busybox: &busybox
  {image: busybox, pull_policy: never, init: true, restart: always, networks: [back.end]}
x-quick: &quick {restart_policy: {delay: 100ms}, update_config: {monitor: 2s}}
services:
  app:
    <<: *busybox
    command: >-
      sh -c '[ -e /state/$RELEASE ] || { echo >/state/$RELEASE; exit 1; };
      address=$$(ping -c1 -W1 app | grep -o "10[.][0-9.]*" | head -n1);
      echo $RELEASE >/sock/release; exec httpd -f -p $${address:?}:80 -h /sock'
    volumes: ["run:/sock", "state:/state"]
    deploy: *quick
  web:
    <<: *busybox
    command: sleep 1000
    volumes: ["run:/sock"]
    depends_on: [app]
    deploy: {<<: *quick, placement: {constraints: [node.role==worker]}}
networks: {back.end: {name: back.end}}
volumes:
  state: {}
  run: {driver_opts: {type: tmpfs, device: tmpfs, o: "size=${SIZE:-1}m"}}
"""
CIRCLE = """
x-busybox: &busybox
  {image: busybox, pull_policy: never, init: true, restart: always, command: httpd -f -h /etc,
   deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.role==manager]}}}
services:
  front: {<<: *busybox, healthcheck: {test: wget -qO- http://filter/hosts, interval: 1s}}
  filter: {<<: *busybox, depends_on: [front]}
"""
TRAVELLING = """
name: travel
services:
  web:
    image: busybox
    pull_policy: never
    user: "1000"
    command: sleep 1000
    stop_signal: KILL
    volumes: ["./conf:/conf:ro", "./empty:/empty:ro", "./data:/data"]
    deploy: {update_config: {monitor: 100ms}}
"""


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("deploy", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        yield hosts


@pytest.fixture
def _buildx(tmp_path_factory, monkeypatch):
    """Install Buildx, as the README prescribes. Other tests use the engine's classic builder."""
    monkeypatch.setenv("DOCKER_CONFIG", install_buildx(tmp_path_factory.mktemp("docker")))


def run(hosts, directory, command, status=0):
    """Run a shell command in a project's directory on the manager, and return all its output."""
    script = f"cd {directory} && exec 2>&1 && {command}"
    result = hosts.lab.run("m1", "bash", "-o", "pipefail", "-c", script, timeout=240)
    print(f"$ {command}\n{result.stdout}")  # noqa: T201
    assert result.returncode == status, result.stdout
    return " ".join(result.stdout.split())


@pytest.mark.usefixtures("_buildx")
def test_a_project_moves_from_compose_and_is_updated(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(SHOP)
    dockerfile = "FROM busybox\nWORKDIR /srv\nVOLUME /srv/own\nCOPY <<END release\n{}\nEND\n"
    (tmp_path / "Dockerfile").write_text(dockerfile.format(1))  # only BuildKit knows "<<END"
    (tmp_path / ".env").write_text("COMPOSE_PROJECT_NAME=shop\n")
    (tmp_path / "key").write_text("hush-1")

    def expect_page(page, content):
        hosts.until_served("m1", f"http://127.0.0.1:8088/{page}", content)

    def tasks():
        return sorted(hosts.docker("m1", "stack", "ps", "-q", "shop").split())

    run(hosts, tmp_path, "docker-compose up migrate")
    assert "shop is deployed" in run(hosts, tmp_path, "swarm deploy --yes")
    expect_page("text", "$1 {{.Name}}\n")
    expect_page("data/runs", "run\n" * 2)
    public = f"http://{hosts.lab.state.require('m1').address}:8088/text"
    assert hosts.lab.run("w1", "wget", "-T2", "-t1", "-qO-", public).returncode != 0

    before = tasks()
    assert "keep job shop_migrate keep service shop_web" in run(hosts, tmp_path, "swarm deploy")
    (tmp_path / "key").write_text("hush-2")
    plan = run(hosts, tmp_path, "swarm deploy --dry-run --no-build")
    assert "restart service shop_web changes secrets" in plan
    assert "loses the label" not in plan
    assert tasks() == before
    assert len(hosts.docker("m1", "secret", "ls", "-q").split()) == 1

    failure = run(hosts, tmp_path, "STATUS=3 swarm deploy --no-build", status=1)
    assert "non-zero exit (3) Its last log lines: migrating Not changed: shop_web" in failure
    expect_page("key", "hush-1")

    (tmp_path / "key").write_text("hush-3")
    (tmp_path / "Dockerfile").write_text(dockerfile.format(2))
    run(hosts, tmp_path, "swarm deploy")
    expect_page("release", "2\n")
    expect_page("key", "hush-3")
    expect_page("own/keys", "hush-1hush-3")  # both tasks have written to the image's volume
    assert len(hosts.docker("m1", "secret", "ls", "-q").split()) == 2
    hosts.docker("m1", "service", "rollback", "--detach", "shop_web")
    expect_page("release", "1\n")
    expect_page("key", "hush-1")


def test_the_plan_knows_the_health_check_of_a_pushed_image(hosts, tmp_path):
    container = hosts.docker("m1", "create", "busybox", "true")
    hosts.docker("m1", "commit", "--change=HEALTHCHECK CMD true", container, "checked")
    hosts.docker("m1", "rm", container)
    reference = run(hosts, tmp_path, "swarm image push -q checked")
    (tmp_path / "compose.yaml").write_text(f"services: {{app: {{image: '{reference}'}}}}")
    plan = run(hosts, tmp_path, "swarm deploy -p checked --dry-run")
    assert "gets traffic once its health check passes" in plan
    # For the push, the manager has run systemctl, which fails here and reports that if it can.
    assert hosts.docker("m1", "info", "--format={{.Swarm.Error}}") == ""


def test_round_trips_do_not_grow_with_the_project(hosts, tmp_path):
    """Over SSH, each call that waits for another one costs the network's delay."""
    services = {}
    for number in range(4):
        (tmp_path / str(number)).mkdir()
        (tmp_path / str(number) / "Dockerfile").write_text(f"FROM busybox\nENV NUMBER={number}\n")
        services[f"s{number}"] = {
            "build": str(number),
            "command": "sleep 1000",
            "init": True,
            "restart": "always",
            "volumes": [f"v{number}:/data"],
            "depends_on": list(services),
            "deploy": {"update_config": {"monitor": "1ms"}},
        }
    volumes = {f"v{number}": {} for number in range(4)}
    project = {"name": "trips", "services": services, "volumes": volumes}
    (tmp_path / "compose.yaml").write_text(json.dumps(project))
    run(hosts, tmp_path, "swarm deploy")

    def chain(command, variables=""):
        program = f"{variables} {sys.executable} -P {round_trips.__file__}"
        run(hosts, tmp_path, f"{program} {command} | tail -n1 >chain")
        return json.loads((tmp_path / "chain").read_text())

    expected = {
        "deploy": 10,
        "deploy --no-build": 8,
        "compose ps": 1,
        "compose logs": 2,
        "compose exec -T s0 echo": 1,  # before the command's own stream
    }
    for command, count in expected.items():
        calls = chain(command)
        assert len(calls) == count, calls
    # A slow build is followed by a new survey.
    assert len(chain("deploy", "MAX_SURVEY_AGE=0")) == expected["deploy"] + 2
    # Even without a change, a deployment cleans up after an interrupted one.
    leftover = f"echo | swarm secret create --label {PROJECT_LABEL}=trips trips_old -"
    run(hosts, tmp_path, f"{leftover} && swarm deploy --no-build")
    assert "trips_old" not in hosts.docker("m1", "secret", "ls")
    run(hosts, tmp_path, "swarm stack rm trips")


def test_a_service_may_need_its_dependent_to_become_healthy(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(CIRCLE)
    run(hosts, tmp_path, "swarm deploy -p circle --timeout 2m")
    hosts.docker("m1", "service", "rm", "circle_front", "circle_filter")


def test_read_only_files_travel_with_their_release(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(TRAVELLING)
    run(hosts, tmp_path, "mkdir conf; touch empty; echo 'echo one' >conf/run; chmod 700 conf/run")
    said = run(hosts, tmp_path, "ln -s run conf/link; swarm deploy --server-directory server")
    assert "./conf travels with the release" in said
    check = "swarm compose exec web sh -c 'test -f /empty && /conf/link'"
    assert run(hosts, tmp_path, check) == "one"
    owners = "swarm compose exec web busybox stat -c %u:%a /conf/run /empty"
    assert run(hosts, tmp_path, owners) == "1000:700 0:644"
    run(hosts, tmp_path, "echo 'echo two' >conf/run; swarm deploy")
    assert run(hosts, tmp_path, check) == "two"
    run(hosts, tmp_path, "swarm compose rollback")
    assert run(hosts, tmp_path, check) == "one"
    run(hosts, tmp_path, "swarm compose down")
    assert f"./data is {tmp_path}/server/data" in run(hosts, tmp_path, "swarm deploy --dry-run")
    assert not (tmp_path / "data").exists()


@pytest.mark.release
def test_a_project_keeps_what_it_assumes_of_one_host(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(ASSUMING)
    read = "cat /sock/release; timeout 3 wget -qO- http://app.back.end/release; exit 0"
    command = f"swarm service exec assume_web sh -c '{read}'"
    for release in (1, 2):
        said = run(hosts, tmp_path, f"RELEASE={release} swarm deploy")
        assert "cannot validate" not in said
        eventually(lambda: run(hosts, tmp_path, command), f"{release} {release}")
    assert "keep service assume_web" in said
    refusal = run(hosts, tmp_path, "RELEASE=2 SIZE=2 swarm deploy", status=1)
    assert "assume_run exists on w1 with another driver or other options" in refusal
    run(hosts, tmp_path, "swarm stack rm assume")


@pytest.mark.release
def test_the_exit_status_tells_whether_the_new_version_runs(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(FAILING)
    good = "COMMAND='sleep 1000' swarm deploy -p status"
    bad = "COMMAND='echo broken; exit 1' swarm deploy -p status"
    assert "output was closed" in run(hosts, tmp_path, f"{good} | true", status=1)
    assert "no suitable node" in run(hosts, tmp_path, f"ROLE=none {good} --timeout 5s", status=1)
    hosts.docker("m1", "service", "rm", "status_app")
    assert "log lines: broken" in run(hosts, tmp_path, bad, status=1)
    run(hosts, tmp_path, good)
    rollback = run(hosts, tmp_path, f"ACTION=rollback {bad}", status=1)
    assert "rolled back" in rollback
    assert "log lines: broken" in rollback
    assert "keep service status_app" in run(hosts, tmp_path, good)
    for _ in range(2):
        assert "log lines: broken" in run(hosts, tmp_path, bad, status=1)

    (tmp_path / "compose.yaml").write_text(FAILING.replace("app:", "renamed:"))
    run(hosts, tmp_path, f"{good} --prune")
    names = hosts.docker("m1", "stack", "services", "status", "--format", "{{.Name}}")
    assert names == "status_renamed"


@pytest.mark.release
def test_a_deployment_survives_interruptions_and_keeps_the_files_meaning(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(ONE_HOST)
    assert "Not changed: mapped_app" in run(hosts, tmp_path, "swarm deploy --timeout 1s", status=1)
    eventually((tmp_path / "shared/runs").exists, True)

    progress = tmp_path / "progress"
    progress.touch()
    with ThreadPoolExecutor() as pool:
        repeated = pool.submit(run, hosts, tmp_path, "swarm deploy 2>&1 | tee progress")
        eventually(progress.read_text, lambda text: "mapped_prepare: " in text)
        stop(hosts.lab, "m1")
        hosts.lab.start("m1")
        (tmp_path / "shared/finish").touch()
        assert "mapped is deployed" in repeated.result()
    assert (tmp_path / "shared/runs").read_text() == "run\n"

    def inside(command):
        return run(hosts, tmp_path, f"swarm service exec mapped_app {command}")

    assert "172.29.0.2/24" in inside("ip address")
    assert inside("wget -qO- http://legacy/hostname") == "mapped-app"
    assert "size=1024k" in inside("grep /scratch /proc/mounts")
    assert "size=8192k" in inside("grep /dev/shm /proc/mounts")


@pytest.mark.release
def test_a_failed_deployment_shows_the_output_of_the_health_check(hosts, tmp_path):
    check = "    healthcheck: {test: echo no database; exit 1, interval: 1s, retries: 1}\n"
    strict = "      labels: {overswarm.health: strict}\n"
    (tmp_path / "compose.yaml").write_text(FAILING + strict + check)
    failure = run(hosts, tmp_path, "COMMAND='sleep 1000' swarm deploy -p ill", status=1)
    assert "unhealthy container no database" in failure
    run(hosts, tmp_path, "swarm doctor --bundle report.tgz; tar -xzOf report.tgz >all")
    bundle = (tmp_path / "all").read_text()
    assert ("unhealthy container" in bundle, "no database" in bundle) == (True, False)


@pytest.mark.release
def test_a_task_that_never_becomes_healthy_has_a_log(hosts, tmp_path):
    (tmp_path / "compose.yaml").write_text(FAILING + "    healthcheck: {test: exit 1}\n")
    deploy = "COMMAND='echo wrong password; sleep 1000' swarm deploy -p slow --timeout 20s"
    assert "log lines: wrong password" in run(hosts, tmp_path, deploy, status=1)
    task = hosts.docker("m1", "service", "ps", "-q", "slow_app")
    for target in ("slow_app", task):
        assert "wrong password" in hosts.docker("m1", "service", "logs", target)
    follow = "grep -m1 password <(timeout 20 swarm service logs -f slow_app 2>/dev/null)"
    assert "wrong password" in run(hosts, tmp_path, follow)
