"""The example stack on three hosts, run by an ordinary user and judged by what its client sees.

The tests share one installation, and each leaves it working.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
from contextlib import contextmanager, suppress
from datetime import datetime

import pytest
from support.application.client import FAILURES
from support.application.images import BROKEN
from support.application.installation import site_on
from support.docker.docker_clients import docker_lab, without_switched_socket
from support.harness.hangup import default_hangup_for_children
from support.lab import releases
from support.lab.doctor import TOPICS, Report
from support.manual import example
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

HOSTS = ("m1", "w1", "w2")


@pytest.fixture(scope="module")
def installation():
    with default_hangup_for_children(), docker_lab("shop", *HOSTS) as hosts:
        hosts.form(*HOSTS)
        # On a worker, so that the manager can watch the loss of its node.
        database = {"deploy": {"placement": {"constraints": ["node.role == worker"]}}}
        with site_on(hosts.lab, db=database) as site:
            site.install()
            yield site


@pytest.fixture
def site(installation):
    """The installation, once the replacements that an earlier test has caused are complete."""
    installation.stack.await_settled()
    return installation


def releases_served(site):
    return {site.client.write(target).release for target in site.client.targets * 6}


def run_in(site, service, *command):
    task = site.stack.tasks(service, "Running")[0]
    container, socket = f"{task['Name']}.{task['ID']}", site.socket(task["Node"])
    return site.stack.operator.attempt("exec", container, *command, socket=socket)


def container_state(site, task_id):
    """Return what the engine says about a task of the database."""
    socket, docker = site.socket(site.stack.node_of("db")), site.stack.operator.docker
    container = docker("ps", "-aq", f"--filter=name={task_id}", socket=socket)
    return json.loads(docker("inspect", "--format={{json .State}}", container, socket=socket))


def test_a_deployment_from_a_slow_registry_fails_no_request(site):
    stack = site.stack
    others = stack.running("db") | stack.running("proxy")
    with site.client.undisturbed(), stack.registry.slow(0.3):
        stack.deploy("2")
        stack.await_update("web")
    assert releases_served(site) == {"2"}
    assert others <= stack.running()


@pytest.mark.release
def test_a_broken_release_rolls_back_and_fails_no_request(site):
    stack = site.stack
    with site.client.undisturbed():
        stack.docker(*stack.prepare(BROKEN))
        stack.await_update("web", "rollback_completed")
    assert releases_served(site) == {stack.release}


@pytest.mark.release
def test_a_release_that_the_registry_refuses_rolls_back_and_fails_no_request(site):
    stack = site.stack
    with site.client.undisturbed(), stack.registry.refusing():
        stack.docker(*stack.prepare("refused"))
        stack.await_update("web", "rollback_completed")
    assert any("cannot pull" in task["Error"] for task in stack.tasks("web", "Rejected"))
    assert releases_served(site) == {stack.release}


@pytest.mark.release
def test_a_drain_and_a_rebalance_fail_no_request(site):
    stack, node = site.stack, site.stateless_worker()

    def has_replica():
        return any(task["Node"] == node for task in stack.tasks("web", "Running"))

    def rebalance():
        result = site.lab.run(
            "m1", "swarm", "service", "rebalance", "--detach=false", "shop_web", timeout=240
        )
        assert result.returncode == 0, result.stderr
        stack.await_converged()

    with site.client.undisturbed():
        if not has_replica():
            rebalance()
        assert has_replica()
        stack.docker("node", "update", "--availability=drain", node)
        stack.wait(lambda: not has_replica(), f"{node} is not drained")
        stack.await_converged()
        stack.docker("node", "update", "--availability=active", node)
        rebalance()
    assert has_replica()


@pytest.mark.parametrize(
    "number",
    [signal.SIGTERM, pytest.param(signal.SIGKILL, marks=pytest.mark.release)],
    ids=["stopped", "killed"],
)
def test_restarts_of_the_daemons_fail_no_request_and_the_proxy_still_finds_routes(site, number):
    stack, lab, route = site.stack, site.lab, number.name.lower()
    tasks = stack.running()

    def is_routed():
        with suppress(*FAILURES):
            return site.client.call(site.proxy("m1"), "GET", f"/{route}")

    with site.client.undisturbed():
        for host in HOSTS:
            releases.stop(lab, host) if number == signal.SIGTERM else lab.kill(host)
            for target in site.client.targets:
                assert not site.client.write(target).error
            lab.start(host)
            lab.await_ready("m1", len(HOSTS))
        assert not is_routed()
        stack.docker(
            "service", "update", "--detach", "shop_web",
            f"--label-add=traefik.http.routers.{route}.rule=PathPrefix(`/{route}`)",
            f"--label-add=traefik.http.routers.{route}.middlewares={route}",
            f"--label-add=traefik.http.middlewares.{route}.replacepath.path=/health",
        )  # fmt: skip
        eventually(is_routed, bool)
    assert stack.running() == tasks


def test_a_dump_restores_with_all_rows_from_before_it(site):
    with site.client.undisturbed():
        site.stack.back_up()
    site.check_dumps()


@pytest.mark.release
def test_a_changed_config_reaches_the_database_and_loses_no_row(site):
    stack = site.stack
    database, web = stack.running("db"), stack.running("web")
    # With this order, two servers would share the volume.
    stack.override(db={"deploy": {"update_config": {"order": "start-first"}}})
    assert "its tasks stop first" in stack.operator.attempt(*stack.prepare(stack.release)).stderr
    with site.client.writing():
        stack.configure_database("work_mem = 7MB")
        stack.deploy()
        site.await_replacement("db", database)
        stack.await_update("db")
    site.client.await_service()
    assert run_in(site, "db", "psql", "-Ushop", "-Atc", "SHOW work_mem").stdout == "7MB\n"
    assert stack.running("web") == web
    assert not site.client.lost()
    (old,), (new,) = database, stack.running("db")
    stopped, started = (container_state(site, task) for task in (old, new))
    assert datetime.fromisoformat(stopped["FinishedAt"]) < datetime.fromisoformat(
        started["StartedAt"]
    )


@pytest.mark.release
def test_the_database_finds_its_rows_after_its_host_has_joined_again(site):
    def swarm(host, *words):
        result = site.lab.run(host, "swarm", *words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    stack = site.stack
    stack.back_up()
    home, database = stack.node_of("db"), stack.running("db")
    former = stack.docker("node", "inspect", "--format={{.ID}}", home)
    with site.client.writing():
        swarm(home, "leave")
        swarm(home, *re.search("join --token.*", swarm("m1", "join-token", "worker"))[0].split())
        stack.wait(lambda: "node replace" in swarm("m1", "service", "homes"), "there is no advice")
        for command in re.findall("'swarm (.*?)'", swarm("m1", "service", "homes")):
            swarm("m1", *command.split())
        stack.docker("node", "rm", former)
        site.await_replacement("db", database)
    site.client.await_service()
    assert not site.client.lost()
    stack.back_up()
    site.check_dumps()


@pytest.mark.release
def test_a_crashed_database_returns_without_the_registry_and_loses_no_row(site):
    database = site.stack.running("db")
    with site.client.writing(), site.stack.registry.absent():
        site.kill("db")
        site.await_replacement("db", database)
    site.client.await_service()
    assert not site.client.lost()


@pytest.mark.release
def test_the_database_waits_for_its_lost_node_and_loses_no_row(site):
    stack = site.stack
    home, database = stack.node_of("db"), stack.running("db")
    with site.client.writing():
        with site.unplugged(home):
            stack.wait(
                lambda: any(home in task["Error"] for task in stack.tasks("db", "Pending")),
                f"the database does not wait for {home}",
            )
        stack.wait(lambda: not stack.tasks("db", "Pending"), "the database still waits")
        stack.await_converged()
    site.client.await_service()
    assert stack.running("db") == database, "the returning node keeps its task"
    assert stack.node_of("db") == home
    assert not site.client.lost()


def test_the_database_refuses_other_services_on_its_network(site):
    stack = site.stack
    stack.docker(
        "service", "create", "--detach", "--name=other", "--network=shop_back",
        "--with-registry-auth", f"--constraint=node.hostname=={stack.node_of('db')}",
        "--restart-condition=none", stack.postgres, "psql", "--host=db", "--no-password",
    )  # fmt: skip
    try:
        assert "Connection refused" in eventually(
            lambda: stack.operator.attempt("service", "logs", "other").stderr,
            lambda output: "psql:" in output,
        )
    finally:
        stack.docker("service", "rm", "other")


def test_the_doctor_finds_the_application_well(site):
    report = eventually(lambda: Report(site.lab, "m1"), lambda it: not it.problems)
    assert report.passed == set(TOPICS)


@pytest.mark.release
def test_the_doctor_raises_no_alarm_in_50_runs_under_load(site):
    eventually(lambda: Report(site.lab, "m1").problems, [])
    advice = "warning policy published-port: shop_web publishes port 8000"  # see the README
    alarms = []
    with site.client.undisturbed(*site.client.targets * 8):
        for _ in range(50):
            report = Report(site.lab, "m1")
            assert report.passed == set(TOPICS), report
            alarms += report.problems + report.lines("failed", names=None)
            warnings = report.lines("warning", names=None)
            alarms += (it for it in warnings if "shop_" in it and not it.startswith(advice))
    assert not alarms


@pytest.mark.release
@pytest.mark.timeout(3000)
def test_a_database_logs_none_of_200_runs_of_the_doctor(site):
    stack = site.stack
    stack.docker("network", "create", "-d", "overlay", "--attachable", "logged")
    stack.docker(
        "service", "create", "--quiet", "--name=logged", "--network=logged", "--with-registry-auth",
        "--constraint=node.hostname==w1", "-p5432:5432", "-pmode=host,published=5433,target=5432",
        "-ePOSTGRES_USER=shop", "-ePOSTGRES_PASSWORD_FILE=/etc/hostname", stack.postgres,
        "postgres", "--log_connections=on", "--log_checkpoints=off", "--listen_addresses=*",
    )  # fmt: skip
    stack.docker("run", "-d", "--name=beside", "--network=logged", "busybox", "sleep", "3000")

    def log():
        return stack.operator.attempt("service", "logs", "logged").stderr

    try:
        before = eventually(log, lambda text: "ready to accept connections" in text)
        eventually(lambda: Report(site.lab, "m1", "logged").passed, set(TOPICS))
        for _ in range(200):
            assert Report(site.lab, "m1", "logged").passed == set(TOPICS)
        assert log() == before
        stack.docker("exec", "beside", "busybox", "nc", "-w1", "logged", "5432")
        eventually(log, lambda text: "connection received" in text)
    finally:
        stack.docker("rm", "-f", "beside")
        stack.docker("service", "rm", "logged")


@contextmanager
def exec_in_database(site, script):
    command = ("env", "--default-signal=INT", "swarm", "service", "exec", "shop_db")
    argv, environment = site.lab.argv("m1", (*command, "sh", "-c", script))
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.release
def test_an_interrupted_command_does_not_disturb_the_database(site):
    def pids(condition):
        query = f"SELECT pid FROM pg_stat_activity WHERE {condition}"
        result = run_in(site, "db", "psql", "-Ushop", "-Atc", query)
        assert result.returncode == 0, result.stderr
        return result.stdout.split()

    # A recovery replaces the checkpointer.
    checkpointer, session = "backend_type = 'checkpointer'", "application_name = 'interrupted'"
    before = pids(checkpointer)
    with site.client.undisturbed():
        with exec_in_database(site, "sleep 999 | PGAPPNAME=interrupted psql -Ushop; :") as process:
            eventually(lambda: pids(session), bool)
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == -signal.SIGINT
        eventually(lambda: pids(session), [])
    assert pids(checkpointer) == before != []


@pytest.mark.release
def test_the_readmes_command_restores_a_dump(site, tmp_path):
    restore = example("shop-restore").strip()

    def shell(script):
        result = site.lab.run("m1", "sh", "-ec", f"cd {tmp_path}; {script}")
        assert result.returncode == 0, result.stderr

    site.client.await_service()
    shell("swarm service exec shop_db pg_dump -Ushop -Fc > FILE.dump")
    shell("swarm service exec shop_db psql -Ushop -c 'TRUNCATE orders'")
    assert site.client.lost()
    shell(without_switched_socket(site.lab, "m1", restore))
    assert not site.client.lost()
