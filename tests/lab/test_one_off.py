"""``swarm service run``, pull policies, and the manual's recipes for a deployed project."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import termios
from contextlib import contextmanager

import pytest
from support.application.images import Blob, Image
from support.application.registry import ADDRESS, Registry
from support.docker.docker_clients import docker_lab
from support.manual import example
from support.waiting import eventually, read_until

from swarmctl.lab.image import BUSYBOX, busybox_image

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

SHOP = """
name: shop
x-quick: &quick {stop_grace_period: 1s, pull_policy: never}
services:
  db:
    <<: *quick
    image: busybox
    command: sh -c 'hostname >>/var/lib/postgresql/data/writers; exec httpd -f -h /www'
    volumes: ["data:/var/lib/postgresql/data"]
    secrets: [password]
    deploy:
      labels: {overswarm.allow: 80 from web}
      update_config: {monitor: 1s}
  web:
    <<: *quick
    image: busybox
    command: httpd -f -h /www
    hostname: front
    deploy: {update_config: {monitor: 1s}}
  stranger: {<<: *quick, image: busybox, deploy: {replicas: 0}}
  bare: {build: ., deploy: {replicas: 0}}
networks: {default: {attachable: true, labels: {overswarm.policy: enforce}}}
volumes: {data: {}}
secrets: {password: {file: password}}
"""
BESIDE = """
services:
  writer: {image: busybox, volumes: ["data:/data"]}
  reader: {image: busybox, volumes: ["data:/data:ro"]}
  sharer: {image: busybox, volumes: ["data:/data"], labels: [overswarm.shared-mounts=/data]}
networks: {default: {name: shop_default, external: true}}
volumes: {data: {name: shop_data, external: true}}
"""
BARE = 'FROM scratch\nCOPY echo /\nENTRYPOINT ["/echo", "no shell:"]\n'
DATA = "/var/lib/postgresql/data"
SECONDS = 120


class Site:
    """A manager and a worker, and the directory of a project."""

    def __init__(self, hosts, folder):
        self.hosts = hosts
        self.lab = hosts.lab
        self.folder = folder
        self.project = folder / "shop"

    def shell(self, script, *, directory=None, status=0, host="m1"):
        """Run commands, by default on the manager, and return the result."""
        prologue = f"cd {directory or self.folder}\n"
        result = self.lab.run(host, "bash", "-eo", "pipefail", "-c", prologue + script, timeout=240)
        assert result.returncode == status, result.stdout + result.stderr
        return result

    def follow(self, recipe, **options):
        """Run an example of the manual on the manager, without the switched socket."""
        return self.shell(self.hosts.as_reader("m1", recipe), **options)

    def run(self, *words):
        return self.lab.run("m1", "swarm", "service", "run", *words)

    @contextmanager
    def started(self, *words, **streams):
        argv, environment = self.lab.argv("m1", ("swarm", "service", "run", *words))
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
        environment = {key: environment[key] for key in environment.keys() - {"LINES", "COLUMNS"}}
        argv = ["env", "--default-signal=INT", *argv]  # a job in the background ignores it
        with subprocess.Popen(argv, env=environment, bufsize=0, **streams) as process:
            try:
                yield process
            finally:
                process.kill()

    def await_no_leftovers(self):
        def leftovers():
            names = self.lab.run("m1", "docker", "service", "ls", "--format={{.Name}}").stdout
            for host in ("m1", "w1"):
                names += self.hosts.engines[host].docker("ps", "-a", "--format={{.Names}}")
            return names

        eventually(leftovers, lambda names: "shop_web\n" in names and "-run-" not in names)

    def look_up(self, name):
        query = ("shop_db", "nslookup", "-type=a", f"{name}.")
        return self.lab.run("m1", "swarm", "service", "exec", *query).stdout.split()

    def node_of(self, service):
        words = ("service", "ps", "--filter=desired-state=running", "--format={{.Node}}", service)
        return self.hosts.docker("m1", *words)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The project ``shop``, deployed."""
    with docker_lab("oneoff", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        hosts.docker("m1", "swarm", "update", "--dispatcher-heartbeat=60s")
        site = Site(hosts, tmp_path_factory.mktemp("site"))
        site.project.mkdir()
        (site.project / "password").write_text("hush\n")
        (site.project / "compose.yaml").write_text(SHOP)
        (site.project / "Dockerfile").write_text(BARE)
        shutil.copy(BUSYBOX, site.project / "echo")
        deployed = site.shell("swarm deploy", directory=site.project)
        assert "shop is deployed" in deployed.stdout
        yield site


def test_a_task_has_the_secrets_data_and_identity_of_its_service(site):
    script = f"cat /run/secrets/password; ls {DATA} | grep writers"
    result = site.run("shop_db", "sh", "-c", script)
    assert (result.returncode, result.stdout) == (0, "hush\nwriters\n"), result.stderr
    assert "service shop_db is running, and also writes to shop_data" in result.stderr
    refused = site.run("shop_db")
    assert refused.returncode == 125
    assert "would start a second shop_db" in refused.stderr

    fetch = ("wget", "-qO/dev/null", "http://db/")
    assert site.run("shop_web", *fetch).returncode == 0
    denied = site.run(f"shop_stranger.{site.node_of('shop_db')}", *fetch)  # only web may connect
    assert (denied.returncode, "can't connect" in denied.stderr) == (1, True), denied.stderr


def test_the_volume_of_a_service_without_tasks_is_found(site):
    site.shell("docker service create -d --name=idle --replicas=0 --mount=src=notes,dst=/n busybox")
    site.shell("echo found | swarm service run idle.w1 sh -c 'cat >/n/note'")
    assert site.run("idle", "cat", "/n/note").stdout == "found\n"
    site.hosts.docker("m1", "volume", "create", "notes")
    assert site.run("idle", "cat", "/n/note").stdout == "found\n", "w1 is its home now"
    mount = "--mount=src=notes,dst=/n,readonly"
    site.shell(f"docker service create -d --name=reader --replicas=0 {mount} busybox")
    assert "may be on m1, w1: name a node" in site.run("reader", "echo").stderr


def test_an_image_needs_no_shell_and_failures_are_explained(site):
    assert site.run("shop_bare.w1", "{{.Task.ID}}").stdout == "no shell: {{.Task.ID}}\n"
    missing = site.run("--entrypoint=sh", "shop_bare.w1")
    assert missing.returncode == 127
    assert '"sh"' in missing.stderr
    site.shell(f"docker service create -d --name=absent --replicas=0 {ADDRESS}/absent")
    absent = site.run("absent")
    assert (absent.returncode, "cannot pull the image" in absent.stderr) == (125, True), absent
    site.await_no_leftovers()


@pytest.mark.parametrize("service", ["shop_web", "plain"])
def test_a_terminal_and_large_streams(site, service):
    stty = "busybox stty"
    if service == "plain":
        site.shell("swarm service create --name=plain --replicas=0 -- sleep 1000")
        stty = "stty"
    data = os.urandom(3 << 20)
    with site.started(service, "cat") as process:
        output, errors = process.communicate(data, timeout=SECONDS)
    assert (process.returncode, errors, output == data) == (0, b"", True)

    ours, theirs = os.openpty()
    termios.tcsetwinsize(ours, (31, 101))
    script = f"echo begun; read line; {stty} size; echo got-$line; exit 4"
    try:
        with site.started(service, "sh", "-c", script, stdin=theirs, stdout=theirs) as process:
            read_until(ours, b"begun")
            os.write(ours, b"keys\r")
            assert b"31 101\r\n" in read_until(ours, b"got-keys")
            assert process.wait(SECONDS) == 4
        assert termios.tcgetattr(theirs)[3] & termios.ICANON
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.parametrize(
    "end", ["interrupt", "kill", "manager", pytest.param("agent", marks=pytest.mark.release)]
)
def test_a_task_has_no_name_of_the_service_and_ends_with_its_client(site, end):
    script = "echo $(ip -4 address | grep -o '10[.][0-9.]*/') begun; exec sleep 1000"
    with site.started("shop_web.w1", "sh", "-c", script) as process:
        address = read_until(process.stdout.fileno(), b"begun").decode().partition("/")[0]
        if end == "interrupt":
            job = site.shell("swarm service ls --format '{{.Name}}' | grep -e -run-").stdout.strip()
            eventually(lambda: site.look_up(job), lambda answer: address in answer)
            for name in ("web", "front", "tasks.shop_web"):
                answer = site.look_up(name)
                assert "Name:" in answer
                assert address not in answer
            process.send_signal(signal.SIGINT)
        elif end == "kill":
            process.kill()
        elif end == "manager":
            site.lab.kill("m1", manager_only=True)  # its daemon starts it again
        else:
            site.lab.kill("w1")
            site.lab.start("w1")
        errors = process.communicate(timeout=SECONDS)[1]
    if end in {"manager", "agent"}:
        assert (process.returncode, b"result of the command is unknown" in errors) == (125, True)
    site.await_no_leftovers()
    site.lab.await_ready("m1", 2)
    eventually(lambda: site.run("shop_web.w1", "echo").returncode, 0)


def test_a_command_never_takes_truncated_input_for_complete(site):
    script = f"head -n 1; cat >/dev/null; echo >{DATA}/completed"
    with site.started("shop_db", "sh", "-c", script) as process:
        process.stdin.write(b"first part\n")
        read_until(process.stdout.fileno(), b"first part")
        process.kill()
    site.await_no_leftovers()
    assert "completed" not in site.shell(f"swarm service exec shop_db ls {DATA}").stdout


def test_compose_starts_no_second_writer(site):
    place = {"host": site.node_of("shop_db"), "directory": site.project}
    said = site.shell("! docker-compose create db 2>&1", **place).stdout
    assert "would be a second writer of shop_data, to which service shop_db writes" in said
    assert "'swarm compose run' instead of" in said
    assert not site.shell("docker ps -aq --filter name=shop-db", **place).stdout


def test_the_network_driver_refuses_compose_too(site, tmp_path):
    host = site.node_of("shop_db")
    (tmp_path / "compose.yaml").write_text(BESIDE)
    engine = f"DOCKER_HOST=unix://{site.hosts.engines[host].socket}"
    run = f"{engine} docker-compose -p beside run --rm -T"
    said = site.shell(f"! {run} writer echo 2>&1", host=host, directory=tmp_path).stdout
    assert "overswarm: beside-writer-run-" in said
    assert "overswarm.shared-mounts=/data" in said
    for service in "reader", "sharer":
        site.shell(f"{run} {service} ls /data/writers", host=host, directory=tmp_path)


def test_a_node_sees_links_and_containers(site, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "link").symlink_to("data")
    create = (
        "docker service create -d --no-resolve-image --constraint node.hostname==m1"
        " --restart-delay 1s --stop-signal KILL --name {} --mount type=bind,src={},dst=/data"
        " busybox sleep 900"
    )
    beside = (
        f"docker run -d --stop-signal KILL -v {tmp_path}/link:/files --name {{}} busybox sleep 900"
    )

    def await_task(name, text):
        words = ("service", "ps", "--no-trunc", "--format={{.CurrentState}} {{.Error}}", name)
        eventually(lambda: site.hosts.docker("m1", *words), lambda lines: text in lines)

    try:
        site.shell(beside.format("early"))
        site.shell(create.format("first", tmp_path / "data"))
        await_task("first", "to which container early writes: run 'docker stop early' on m1")
        site.shell("docker stop early")
        await_task("first", "Running")

        site.shell(create.format("second", tmp_path / "link"))
        await_task("second", "to which service first writes")
        site.shell("swarm service update -d --label-add overswarm.shared-mounts=/data second")
        await_task("second", "Running")

        # A container that has been running beside the service does not keep it from restarting.
        old = site.shell("docker ps -q --filter name=first").stdout
        site.shell(f"{beside.format('sidecar')}; sleep 1")  # Engines list whole seconds.
        site.shell(f"docker kill {old}")
        new = "docker ps -q --filter name=first"
        eventually(lambda: site.shell(new).stdout, lambda found: found not in {"", old})
    finally:
        site.shell("docker service rm first second; docker rm -f early sidecar || true")


@pytest.mark.release
def test_a_volume_moves_as_the_manual_describes(site):
    old = site.node_of("shop_db")
    new = {"m1": "w1", "w1": "m1"}[old]
    site.shell(f"swarm service exec shop_db sh -c 'echo moved >{DATA}/mark'")
    recipe = example("move-volume").replace("w1", "OLD").replace("w2", new).replace("OLD", old)
    unstopped = shlex.quote(recipe.replace("swarm service scale shop_db=0", ""))
    assert "still in use" in site.follow(f"! bash -c {unstopped}").stderr
    moved = site.follow(recipe.replace("--entrypoint tar", "--entrypoint 'busybox tar'"))
    assert "is running" not in moved.stderr
    assert "keep" in site.shell("swarm deploy", directory=site.project).stdout
    assert site.node_of("shop_db") == new
    assert site.shell(f"swarm service exec shop_db cat {DATA}/mark").stdout == "moved\n"


@pytest.mark.release
def test_a_volume_is_backed_up_and_restored_as_the_manual_describes(site):
    def in_volume(script):
        return site.shell(f"swarm service exec shop_db sh -c 'cd {DATA}; {script}'").stdout

    def follow(recipe, status=0):
        links = "busybox --install -s /bin"  # the lab's image has none for tar, gzip and find
        recipe = recipe.replace("tar db", f"sh db -c '{links}; tar \"$@\"' sh")
        recipe = recipe.replace('"find ', f'"{links}; find ')
        site.follow(recipe, directory=site.project, status=status)

    archive = site.project / "data.tar.gz"
    in_volume("echo saved >.rows; busybox chown 70:71 .rows")
    follow(example("back-up-volume"))
    complete = archive.read_bytes()
    in_volume("echo lost >.rows; echo >.later")

    archive.write_bytes(complete[:-1])
    follow(example("restore-volume"), status=1)
    assert in_volume("cat .rows") == "lost\n"

    archive.write_bytes(complete)
    follow(example("restore-volume"))
    assert in_volume("cat .rows; busybox stat -c %u:%g .rows") == "saved\n70:71\n"
    assert ".later" not in in_volume("ls -A")
    archive.unlink()


@pytest.mark.release
def test_a_replica_returns_to_its_data_as_the_manual_describes(site):
    def files():
        return site.shell("swarm service exec stray ls /data || true").stdout.split()

    site.shell(
        "swarm service create --name stray --mount source=stray,target=/data --stop-signal KILL"
        " --sticky=false --env 'NODE={{.Node.Hostname}}' --constraint node.hostname==w1"
        " --image busybox -- sh -c 'echo >/data/$NODE; exec sleep 1000'"
    )
    eventually(files, ["w1"])
    site.shell("swarm service exec stray sh -c 'echo >/data/rows'")
    site.shell(
        "swarm service update stray"
        " --constraint-rm node.hostname==w1 --constraint-add node.hostname==m1"
    )
    eventually(files, ["m1"])
    site.shell("swarm service update stray --constraint-rm node.hostname==m1")
    site.follow(example("return-to-data").replace("shop_db", "stray"))
    eventually(files, ["rows", "w1"])
    site.shell("swarm service rm stray")


def test_the_volume_of_a_one_off_task_is_removed_with_its_project(site, tmp_path):
    (tmp_path / "compose.yaml").write_text(
        "services: {app: {image: busybox, pull_policy: never, deploy: {replicas: 0},"
        " volumes: ['data:/data']}}\nvolumes: {data: {}}"
    )
    site.shell("swarm deploy -p gone; swarm service run gone_app.w1 echo", directory=tmp_path)
    site.shell("swarm stack rm gone")
    site.await_no_leftovers()
    assert "gone_data" in site.hosts.docker("w1", "volume", "ls")
    site.shell("swarm compose -p gone down -v --yes")
    assert "gone_data" not in site.hosts.docker("w1", "volume", "ls")


@pytest.mark.release
def test_pull_policies_choose_between_the_registry_and_the_source(site, tmp_path):
    def publish(name, page):
        image = Image(layers=[Blob.of(busybox_image(page))], config={"Env": ["PATH=/bin"]})
        return registry.publish(f"{name}:1", image)

    def pages(*flags, **services):
        for service in services.values():
            service["deploy"] = {"replicas": 0}
        project = {"name": "pulls", "services": services}
        (tmp_path / "compose.yaml").write_text(json.dumps(project))
        site.shell(f"swarm deploy {' '.join(flags)}", directory=tmp_path)
        results = {key: site.run(f"pulls_{key}.m1", "cat", "/www/index.html") for key in services}
        return {key: result.stdout.strip() or result.stderr for key, result in results.items()}

    (tmp_path / "Dockerfile").write_text("FROM busybox\nCOPY index.html /www/\n")
    (tmp_path / "index.html").write_text("source")
    with Registry(site.lab.state, public=True) as registry:
        site.hosts.docker("m1", "pull", publish("stale", "pulled"))
        services = {
            "default": {"image": publish("default", "old"), "build": "."},
            "always": {"image": publish("always", "old"), "build": ".", "pull_policy": "always"},
            "absent": {"image": f"{ADDRESS}/none:1", "build": ".", "pull_policy": "missing"},
            "sourceless": {"image": publish("sourceless", "old"), "build": "./elsewhere"},
            "stale": {"image": publish("stale", "newer")},
            "periodic": {"image": publish("periodic", "old"), "pull_policy": "every_1s"},
        }
        assert pages(**services) == {
            **dict.fromkeys(("default", "absent"), "source"),
            **dict.fromkeys(("always", "sourceless", "periodic"), "old"),
            "stale": "pulled",
        }
        for name in ("always", "sourceless", "periodic"):
            publish(name, "new")
        second = {key: services[key] for key in ("always", "sourceless", "periodic")}
        second["unbuilt"] = {"image": publish("unbuilt", "new"), "build": "."}
        assert pages("--no-build", **second) == {
            **dict.fromkeys(second, "new"),
            "sourceless": "old",
        }
