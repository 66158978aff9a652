"""An ordinary user deploys and operates a project from a laptop, through a real ``sshd``."""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import signal
import tarfile
import termios
from contextlib import contextmanager, nullcontext

import pytest
from support.application import images
from support.application.client import Client
from support.application.registry import Registry
from support.application.stack import PROXY_PORT, SECRET
from support.manual import example
from support.ssh.labs import BARE_PORT, LOGIN, OUTSIDER, ssh_lab
from support.ssh.machines import SECONDS, list_commands
from support.waiting import eventually, read_until

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

ODD = """a b's "c" $(touch expanded)"""
PROJECT = """
name: site
services:
  web:
    build: {context: ., network: host}
    command: sh -c 'while [ -e /www/holds/start ]; do sleep 0.1; done; exec httpd -fv -h /www'
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 1h, start_period: 1h,
                  start_interval: 200ms}
    ports: ["8080:80"]
    volumes: ["HOLDS:/www/holds:ro"]
    stop_signal: SIGKILL
    deploy:
      update_config: {order: start-first, monitor: 1s}
"""
DOCKERFILE = """
FROM busybox
COPY ballast /
COPY index.html /www/
RUN while wget -qO- http://192.0.2.1:8080/holds/build; do sleep 0.1; done
"""
BALLAST = 2 << 20


class Site:
    """A web server whose source is on a laptop. A test can hold up its builds and its starts."""

    def __init__(self, office):
        self.office = office
        self.laptop = office.add_laptop()
        office.login.run("mkdir holds")
        holds = office.login.account.home / "holds"
        self.laptop.write(f"{ODD}/compose.yaml", PROJECT.replace("HOLDS", str(holds)))
        self.laptop.write(f"{ODD}/Dockerfile", DOCKERFILE)
        self.laptop.write(f"{ODD}/ballast", secrets.token_urlsafe(BALLAST))
        self.cd = f"cd {shlex.quote(ODD)}"

    def run(self, script, **options):
        """Run commands in the project's directory on the laptop, and return their output."""
        return self.laptop.run(f"{self.cd}; {script}", **options).stdout

    def start(self, command, **streams):
        return self.laptop.started(f"{self.cd}; exec {command}", **streams)

    def edit(self):
        """Change the page in the source, and return its new text."""
        page = secrets.token_hex()
        self.laptop.write(f"{ODD}/index.html", page)
        return page

    def page(self):
        return self.laptop.run("curl -sS http://m1:8080/").stdout

    def tasks(self, stack="site"):
        """Return the tasks that are to run."""
        words = ("stack", "ps", "--quiet", "--filter=desired-state=running", stack)
        return set(self.office.hosts.docker("m1", *words).split())

    def is_building(self):
        commands = list_commands(self.office.lab, "m1")
        return any("/holds/build" in command for command in commands)

    def count_sent_bytes(self):
        (link,) = json.loads(self.run("ip -json -stats link show eth0"))
        return link["stats64"]["tx"]["bytes"]

    @contextmanager
    def held(self, step):
        self.office.login.write(f"holds/{step}", "on hold\n")
        yield
        (self.office.login.home / "holds" / step).unlink()

    def await_no_leftovers(self):
        users = (self.laptop, self.office.login)
        eventually(lambda: [user.leftovers() for user in users], [[], []])


@pytest.fixture(scope="module")
def site():
    with ssh_lab("ssh") as office:
        site = Site(office)
        site.edit()
        assert "site is deployed" in site.run("swarm deploy")
        yield site


def test_a_change_is_deployed_and_rolled_back(site):
    old, new = site.page(), site.edit()
    logins, sent = site.office.count_logins(), site.count_sent_bytes()
    site.run("swarm deploy")
    assert site.page() == new
    assert site.office.count_logins() == logins + 1
    assert site.count_sent_bytes() - sent < BALLAST / 4 < sent

    site.run("swarm compose rollback")
    assert site.page() == old
    users = site.run("swarm compose releases --format '{{.User}}'").splitlines()
    assert all(user.startswith(f"{LOGIN} (alice@") for user in users[:2]), users
    site.await_no_leftovers()


def test_the_manuals_pipeline_restarts_nothing_for_the_same_files(site):
    site.run("swarm deploy")
    tasks = site.tasks()
    runner = site.office.add_laptop("runner")
    runner.copy(site.laptop.home / ODD, "checkout")
    runner.variables["DEPLOY_KEY"] = (runner.home / ".ssh/id_ed25519").read_text()
    runner.variables["KNOWN_HOSTS"] = (runner.home / ".ssh/known_hosts").read_text()
    del runner.variables["SWARM_HOST"]
    pipeline = example("pipeline").replace("deploy@shop.example.com", f"{LOGIN}@m1")
    assert "keep" in runner.run(f"rm -r .ssh; cd checkout\n{pipeline}").stdout
    assert site.tasks() == tasks


@pytest.mark.parametrize(
    ("step", "loss"),
    [
        ("start", "reset"),
        pytest.param("build", "reset", marks=pytest.mark.release),
        pytest.param("build", "silence", marks=pytest.mark.release),
        pytest.param("start", "silence", marks=pytest.mark.release),
    ],
)
def test_a_deployment_that_loses_its_connection_can_be_repeated(site, step, loss):
    old, new = site.page(), site.edit()
    tasks = site.tasks()
    with site.held(step), site.start("swarm deploy 2>&1") as process:
        if step == "build":
            read_until(process.stdout.fileno(), b"on hold")
            assert site.is_building()
        else:
            eventually(lambda: site.tasks() - tasks, bool)
        with site.office.unplugged(site.laptop) if loss == "silence" else nullcontext():
            if loss == "reset":
                site.office.reset_connections(site.laptop)
            output = process.communicate(timeout=SECONDS)[0].decode()
            assert process.returncode == 1, output
            assert re.search(r"(?m)^Error: .*the SSH connection to m1 was lost", output), output
            assert output.count("SSH connection") == 1, output
            eventually(site.laptop.leftovers, [])
            # With its default settings, sshd itself waits for TCP to give up.
            eventually(site.office.login.leftovers, lambda found: all("sshd" in x for x in found))
            eventually(site.is_building, False)
        assert site.page() == old
    site.run("swarm deploy")
    assert site.page() == new
    site.await_no_leftovers()


def test_logs_are_followed_until_ctrl_c(site):
    with site.start("swarm compose logs --follow --tail=1") as process:
        read_until(process.stdout.fileno(), b"response:")
        site.run("curl -s http://m1:8080/missing")
        read_until(process.stdout.fileno(), b"response:404")
        os.killpg(process.pid, signal.SIGINT)
        assert (process.wait(SECONDS), process.stderr.read().strip()) == (130, b"")
    site.await_no_leftovers()


def test_a_shell_has_a_terminal(site):
    ours, theirs = os.openpty()
    termios.tcsetwinsize(ours, (31, 101))
    try:
        with site.start("swarm compose exec web sh", stdin=theirs, stdout=theirs) as process:
            read_until(ours, b"# ")
            os.write(ours, b"sh -c 'busybox stty size; exec sleep 1000'\r")
            read_until(ours, b"31 101\r\n")
            os.write(ours, b"\x03")
            read_until(ours, b"# ")
            os.write(ours, b"exit 4\r")
            assert process.wait(SECONDS) == 4
        assert termios.tcgetattr(theirs)[3] & termios.ICANON
    finally:
        os.close(ours)
        os.close(theirs)


def test_pipes_arguments_and_the_exit_status_are_unchanged(site):
    data = os.urandom(3 << 20)
    command = shlex.join(["sh", "-c", 'cat; echo "$0" >&2; exit 7', ODD])
    with site.start(f"swarm compose exec -T web {command}") as process:
        output, errors = process.communicate(data, timeout=SECONDS)
    assert (process.returncode, errors.decode(), output == data) == (7, f"{ODD}\n", True)


def test_files_are_read_and_written_on_the_laptop(site):
    site.laptop.write(f"{ODD} key", "hush hush")
    key, backup = shlex.quote(f"{ODD} key"), shlex.quote(f"{ODD} backup")
    site.laptop.run(f"swarm secret create key {key}; swarm backup {backup} --passphrase-file {key}")
    assert (site.laptop.home / f"{ODD} backup").stat().st_size > 1000
    trial = f"swarm restore - --dry-run --passphrase-file {key}"
    piped = site.laptop.run(f"swarm backup - --passphrase-file {key} | {trial}")
    assert re.search(r"(?m)^Secrets: .*\bkey\b", piped.stdout)
    site.office.hosts.docker(
        "m1", "service", "create", "-d", "--name=reader", "--replicas=0", "--secret=key",
        "--no-resolve-image", "busybox",
    )  # fmt: skip
    assert site.run("swarm service run reader cat /run/secrets/key") == "hush hush"
    assert not list(site.office.login.home.glob("a b*")) + list(site.laptop.home.rglob("expanded"))
    assert not (site.office.login.home / "expanded").exists()


def test_the_doctor_examines_the_server(site):
    said = site.laptop.run("swarm doctor --bundle bundle.tar.gz", status=None).stdout
    assert "is running and connected to a manager" in said
    with tarfile.open(site.laptop.home / "bundle.tar.gz") as bundle:
        assert b"Linux m1 " in bundle.extractfile("swarm/host/system.txt").read()
        assert b"only root" in bundle.extractfile("swarm/routers.error").read()


def test_a_services_program_is_looked_for_on_the_server(site):
    site.laptop.run("mkdir bin; cp /bin/true bin/only-here")
    create = "PATH=~/bin:$PATH swarm service create --detach --replicas=0 -- only-here"
    assert "only-here looks like an image" in site.laptop.run(create).stderr


def test_the_web_ui_is_on_the_laptops_loopback(site):
    with site.start("swarm ui 2>&1") as process:
        said = read_until(process.stdout.fileno(), b"\n").decode()
        url = re.search(r"http://127\.0\.0\.1:\S+", said)[0]
        assert "<html" in site.run(f"curl -fsSL --cookie-jar /dev/null {shlex.quote(url)}")
        os.killpg(process.pid, signal.SIGINT)
        process.wait(SECONDS)
    site.await_no_leftovers()


def test_the_web_ui_opens_in_the_laptops_browser(site):
    site.laptop.write("browser", '#!/bin/sh\ncurl -fsSLb "" -o ~/page "$1"; kill -INT $PPID')
    site.run("chmod +x ~/browser; BROWSER=~/browser script -qc 'swarm ui' /dev/null")
    assert "<html" in site.run("cat ~/page")


def test_advice_that_changes_the_swarm_names_the_host(site):
    site.laptop.write("broken.yaml", "services: {web: {command: ['false']}}")
    deploy = f"swarm --host ssh://{LOGIN}@m1 deploy -f compose.yaml -f ~/broken.yaml --timeout 1s"
    error = site.run(f"unset SWARM_HOST; ! {deploy} 2>&1")
    site.run(f"unset SWARM_HOST; {re.search('run: (swarm .*)', error)[1]}")


def test_dockers_client_lists_stacks(site):
    assert "site" in site.run("swarm stack ls --format '{{.Name}}'").split()


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        (f"swarm --host ssh://{LOGIN}@192.0.2.1 node ls", "host key"),
        ("swarm --host ssh://stranger@m1 node ls", "Permission denied"),
        (f"swarm --host ssh://{OUTSIDER}@m1 node ls", "group swarm"),
        (f"swarm --host ssh://{LOGIN}@m1:{BARE_PORT} node ls", "install Overswarm there"),
        ("swarm --host ssh://-oProxyCommand=false node ls", "-oProxyCommand=false"),
    ],
)
def test_a_failure_to_connect_is_one_error(site, command, advice):
    result = site.laptop.run(command, status=1)
    (error,) = result.stderr.splitlines()
    assert (result.stdout, advice in error) == ("", True), error
    site.await_no_leftovers()


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_example_application(site):
    laptop, lab = site.laptop, site.office.lab
    client = Client(lab.state.underlay_netns, [f"{lab.state.require('m1').address}:{PROXY_PORT}"])

    def run(script):
        return laptop.run(f"cd shop; {script}").stdout

    def release():
        return client.write(client.targets[0]).release

    laptop.copy(images.EXAMPLE, "shop")
    with Registry(lab.state, public=True) as registry:
        base = registry.publish("python:lab", images.python())
        site.office.hosts.docker("m1", "pull", base)
        site.office.hosts.docker("m1", "tag", base, images.web_dockerfile()["FROM"])
        postgres = {"image": registry.publish("postgres:lab", images.postgres())}
        traefik = {"image": registry.publish("traefik:lab", images.traefik())}
        overrides = {"services": {"db": postgres, "backup": postgres, "proxy": traefik}}
        laptop.write("shop/compose.override.yaml", json.dumps(overrides))
        run(f"echo hush-hush >password; swarm secret create {SECRET} password; swarm deploy")
        client.await_service()

        with client.undisturbed():
            run("""sed -i 's/"RELEASE", "1"/"RELEASE", "2"/' web/shop.py; swarm deploy""")
            assert release() == "2"
            run("swarm compose rollback")
            assert release() == "1"

    with laptop.started("cd shop; exec swarm compose logs --follow db") as process:
        read_until(process.stdout.fileno(), b"ready to accept connections")
        os.killpg(process.pid, signal.SIGINT)
        process.wait(SECONDS)
    query = "psql -Ushop -Atc 'SELECT count(*) FROM orders'"
    rows = run(f'echo "{query}" | swarm compose exec db sh')
    assert int(rows) == len(client.acknowledged())
    run("swarm backup state --passphrase-file password; test -s state")
    run("swarm compose exec -T db pg_dump -Ushop >dump; grep -q orders dump")
    run("swarm compose down --volumes --yes")
