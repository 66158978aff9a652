"""While no task of a service is healthy, its names lead to the starting ones."""

from __future__ import annotations

import shlex

import pytest
from support.docker.docker_clients import docker_lab
from support.docker.mixed import Mixed, engines_in
from support.lab.cluster import Cluster
from support.lab.releases import LAST, Release, downgrade, upgrade
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

PROJECT = """
name: s
x-busybox: &busybox {image: busybox, pull_policy: never, init: true, restart: always}
x-server: &server
  <<: *busybox
  command: sh -c 'echo ${RELEASE} >/www/index.html; nc -ll -p 7 -e cat & exec httpd -f -h /www'
  healthcheck: {test: cat /www/well, interval: 1s, retries: 1}
x-deploy: &deploy
  placement: {constraints: [node.role==worker]}
  update_config: {order: start-first, monitor: 1s}
  labels: {overswarm.allow: "7, 80 from s_client", overswarm.discovery.fallback: "${FALLBACK}"}
services:
  vip:
    <<: *server
    hostname: vip-host
    networks: {default: {aliases: [alias]}}
    ports: ["8080:80"]
    deploy: *deploy
  rr: {<<: *server, deploy: {<<: *deploy, endpoint_mode: dnsrr}}
  client: {<<: *busybox, command: sleep 1000, deploy: {mode: global}}
  stranger: {<<: *busybox, command: sleep 1000, deploy: {mode: global}}
networks: {default: {labels: {overswarm.policy: enforce}}}
"""
NAMES = "vip s_vip alias vip-host s-vip-1 tasks.vip vip.1 rr s_rr tasks.rr s-rr-1"
NODES = ("m1", "w1")


class Project:
    def __init__(self, hosts, directory):
        self.hosts = hosts
        self.directory = directory
        (directory / "compose.yaml").write_text(PROJECT)

    def deploy(self, release, fallback, timeout):
        variables = (f"RELEASE={release}", f"FALLBACK={fallback}")
        command = ("env", "-C", str(self.directory), *variables, "swarm", "deploy")
        return self.hosts.lab.run("m1", *command, "--timeout", timeout, timeout=200)

    def containers(self, host, service):
        return self.hosts.docker(host, "ps", "-qf", f"name=s_{service}").split()

    def servers(self):
        return {*self.containers("w1", "vip"), *self.containers("w1", "rr")}

    def inside(self, host, service, script):
        (container,) = self.containers(host, service)
        return self.hosts.lab.run(host, "docker", "exec", container, "sh", "-c", script).stdout

    def answers(self, host, names=NAMES, service="client"):
        """Return the releases that answer under any of the names, with "none" for a failure."""
        script = f"for n in {names}; do timeout 2 wget -qO- http://$n/ || echo none; done"
        return set(self.inside(host, service, script).split())

    def await_answers(self, wanted):
        for host in NODES:
            eventually(lambda host=host: self.answers(host), {wanted}, seconds=90)

    def published(self):
        return self.hosts.lab.run("m1", "wget", "-T2", "-t1", "-qO-", "127.0.0.1:8080").stdout


@pytest.mark.timeout(600)
def test_starting_tasks_are_reached_only_while_none_is_healthy(tmp_path):
    with docker_lab("starting", *NODES) as hosts:
        hosts.form(*NODES)
        project = Project(hosts, tmp_path)
        failure = project.deploy(1, "false", "20s").stderr
        for name in ("s_vip", "s_rr"):
            assert (
                f"""'overswarm.discovery.fallback: "true"' to deploy.labels of {name}""" in failure
            )
        assert "overswarm.discovery.fallback" in hosts.lab.run("m1", "swarm", "doctor").stdout
        assert project.answers("w1", "vip rr") == {"none"}

        first = project.servers()
        assert "fallback: " not in project.deploy(1, "true", "2s").stderr
        project.await_answers("1")
        assert project.servers() == first
        assert not project.published()
        for host in NODES:
            assert project.answers(host, "vip rr", "stranger") == {"none"}

        for host in NODES:
            upgrade(hosts.lab, host)
        project.await_answers("1")
        assert project.servers() == first

        talk = "(echo a; until [ -e /www/go ]; do sleep 0.2; done; echo b; sleep 99) | nc vip 7"
        for host in NODES:
            project.inside(host, "client", f"({talk}) >/www/echo 2>&1 &")
            eventually(lambda host=host: project.inside(host, "client", "cat /www/echo"), "a\n")
        for container in first:
            hosts.docker("w1", "exec", container, "sh", "-c", "echo >/www/well")
        eventually(project.published, "1\n", seconds=60)
        assert project.deploy(1, "true", "60s").returncode == 0
        for host in NODES:
            project.inside(host, "client", "echo >/www/go")
            eventually(lambda host=host: project.inside(host, "client", "cat /www/echo"), "a\nb\n")

        assert project.deploy(2, "true", "8s").returncode == 1
        eventually(lambda: len(project.servers()), 4)
        for host in NODES:
            assert project.answers(host, " ".join([NAMES] * 4)) == {"1"}
        assert "leads to none" not in project.deploy(2, "false", "2s").stderr
        project.deploy(2, "true", "2s")

        both = project.servers()
        previous = Release.extract(LAST, tmp_path / "previous")
        for host in NODES:
            downgrade(hosts.lab, host, previous)
        project.await_answers("1")
        assert project.answers("m1", " ".join([NAMES] * 4)) == {"1"}
        for host in NODES:
            upgrade(hosts.lab, host)
        assert project.servers() == both

        hosts.docker("w1", "kill", *both)
        eventually(lambda: project.answers("m1") in ({"1"}, {"2"}, {"1", "2"}), True, seconds=90)
        assert not project.published()


@pytest.mark.timeout(400)
def test_a_docker_engine_does_not_fall_back_to_a_starting_task(tmp_path):
    with docker_lab("starting", "m1") as hosts, engines_in(hosts.lab, ("d1",), tmp_path) as engines:
        hosts.form("m1")
        token = hosts.lab.tokens("m1")["worker"]
        manager = hosts.lab.state.require("m1").address
        engines["d1"].docker("swarm", "join", "--token", token, f"{manager}:2377")
        hosts.lab.await_ready("m1", 2)
        mixed = Mixed(Cluster(hosts.lab), engines)
        mixed.cluster.network("back")
        create = (
            "service create -d --no-resolve-image --init --name db --network back"
            " --label overswarm.discovery.fallback=true --constraint node.role==manager"
            " --health-cmd 'cat /www/well' --health-interval 1s --health-retries 999"
            " busybox httpd -f -h /www"
        )
        hosts.docker("m1", *shlex.split(create))
        assert mixed.cluster.eventually_fetches("m1", "back", "http://db/")
        task = hosts.docker("m1", "ps", "--format", "{{.Names}}")
        mixed.idle("d1", "client", "back")

        def resolves(name):
            return mixed.resolves("d1", "client", name)

        eventually(lambda: resolves(task), True, seconds=90)
        assert not resolves("tasks.db")
        hosts.docker("m1", "exec", task, "sh", "-c", "echo well >/www/well")
        eventually(lambda: mixed.page("d1", "client", "http://tasks.db/well"), "well\n", seconds=90)
        hosts.docker("m1", "service", "rm", "db")
        eventually(lambda: resolves(task), False, seconds=90)
