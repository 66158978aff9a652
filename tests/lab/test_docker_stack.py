"""Compose files and other clients of Docker's API."""

from __future__ import annotations

import json
from pathlib import Path

import docker
import pytest
from docker.types import EndpointSpec
from support.docker.docker_clients import DockerLab
from support.docker.network_plugin import network_plugin

from swarm.contract import DOCKER_SOCKET
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STACK = """
version: "3.8"
services:
  web:
    image: busybox
    command: sh -c "cat /run/secrets/pass; exec httpd -f -h /srv"
    stop_grace_period: 1s
    ports: ["8088:80"]
    networks: [front, back]
    secrets: [pass]
    configs: [{{source: page, target: /srv/index.html}}]
    deploy: {{replicas: 2}}
  db:
    image: busybox
    command: sleep {seconds}
    stop_grace_period: 1s
    networks: {{back: {{aliases: [database]}}}}
networks: {{front: {{driver: overlay, attachable: true}}, back: {{driver: overlay}}}}
secrets: {{pass: {{file: ./pass.txt}}}}
configs: {{page: {{file: ./page.html}}}}
"""
RUNNING = ["stack", "ps", "shop", "--filter", "desired-state=running", "--format"]


@pytest.fixture
def hosts(docker_cluster: DockerLab) -> DockerLab:
    return docker_cluster


def deploy(hosts: DockerLab, folder: Path, seconds: int) -> str:
    (folder / "stack.yml").write_text(STACK.format(seconds=seconds))
    file = str(folder / "stack.yml")
    return hosts.docker("m1", "stack", "deploy", "--resolve-image", "never", "-c", file, "shop")


def test_a_stack_from_deployment_to_removal(hosts: DockerLab, tmp_path: Path) -> None:
    (tmp_path / "pass.txt").write_text("hush\n")
    (tmp_path / "page.html").write_text("hello\n")
    assert "Creating secret shop_pass" in deploy(hosts, tmp_path, 1000)
    replicas = ["stack", "services", "shop", "--format", "{{.Name}} {{.Replicas}}"]
    hosts.until("m1", replicas, "shop_db 1/1\nshop_web 2/2")
    address = hosts.lab.state.require("w1").address
    hosts.until_served("m1", f"http://{address}:8088/", "hello\n")
    assert "hush" in hosts.docker("m1", "service", "logs", "--raw", "shop_web")

    tasks = [*RUNNING, "{{.Name}} {{.ID}}"]
    before = dict(line.split() for line in hosts.docker("m1", *tasks).splitlines())
    deploy(hosts, tmp_path, 1001)
    hosts.until(
        "m1", ["service", "inspect", "shop_db", "-f", "{{.UpdateStatus.State}}"], "completed"
    )
    after = dict(line.split() for line in hosts.docker("m1", *tasks).splitlines())
    assert {name for name in after if before[name] != after[name]} == {"shop_db.1"}

    hosts.docker("m1", "stack", "rm", "shop")
    for kind in ("service", "secret", "config", "network"):
        label = "label=com.docker.stack.namespace=shop"
        assert hosts.docker("m1", kind, "ls", "-q", "--filter", label) == ""
    for host in ("m1", "w1"):
        hosts.until(host, ["ps", "-aq"], "")


def test_docker_py_and_the_polling_of_traefik(hosts: DockerLab) -> None:
    socket = hosts.lab.state.run_dir("m1") / DOCKER_SOCKET
    client = docker.DockerClient(base_url=f"unix://{socket}")
    try:
        network = client.networks.create("py", driver="overlay", attachable=True)
        service = client.services.create(
            "busybox",
            command=["sh", "-c", "while :; do echo tock; sleep 1; done"],
            name="py",
            networks=["py"],
            labels={"traefik.enable": "true"},
            endpoint_spec=EndpointSpec(ports={8090: 80}),
        )

        def is_running() -> bool:
            return any(task["Status"]["State"] == "running" for task in service.tasks())

        wait_until(is_running, seconds=60, what="the service's task does not run")
        assert service.scale(2)
        service.reload()
        assert service.attrs["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}

        # https://github.com/traefik/traefik/blob/master/pkg/provider/docker/pswarm.go
        api = client.api
        assert api.version()["ApiVersion"]
        (found,) = api.services()
        assert found["Spec"]["Labels"] == {"traefik.enable": "true"}
        scoped = api.networks(filters={"scope": "swarm"})
        names = {each["Id"]: each["Name"] for each in scoped}
        ips = {each["NetworkID"]: each["Addr"] for each in found["Endpoint"]["VirtualIPs"]}
        assert {names[each] for each in ips} == {"ingress", "py"}
        running = api.tasks(filters={"service": found["ID"], "desired-state": "running"})
        for task in running:
            attached = {each["Network"]["ID"]: each for each in task["NetworksAttachments"]}
            assert attached[network.id]["Addresses"][0].endswith("/24")
            assert api.inspect_node(task["NodeID"])["Status"]["Addr"].startswith("192.0.2.")

        service.remove()
        network.remove()
        with pytest.raises(docker.errors.NotFound, match="service py not found"):
            client.services.get("py")
        with pytest.raises(docker.errors.APIError, match="invalid filter 'x'"):
            api.nodes(filters={"x": "y"})
    finally:
        client.close()


def test_events_of_the_swarm(hosts: DockerLab, tmp_path: Path) -> None:
    """Creates networks until an event arrives, because the client does not signal readiness."""
    script = f"""
        docker events --filter scope=swarm --filter type=network \\
            --format '{{{{.Action}}}} {{{{.Actor.Attributes.name}}}}' >{tmp_path}/events &
        while ! grep -q create {tmp_path}/events; do
            docker network create -d overlay fleeting && docker network rm fleeting || exit 1
        done
        kill $!
    """
    result = hosts.lab.run("m1", "sh", "-c", script)
    assert result.returncode == 0, result.stderr
    events = (tmp_path / "events").read_text().splitlines()
    assert "create fleeting" in events
    assert set(events) <= {"create fleeting", "update fleeting", "remove fleeting"}


def test_what_the_engine_answers_passes_unchanged(hosts: DockerLab) -> None:
    assert hosts.docker("m1", "run", "--rm", "-i", "busybox", "cat", stdin="hello") == "hello"
    archive = hosts.lab.run("m1", "sh", "-c", "docker save busybox | docker load")
    assert "Loaded image: busybox:latest" in archive.stdout, archive.stderr
    about = json.loads(hosts.docker("m1", "info", "--format", "{{json .}}"))
    engine = ("-H", f"unix://{hosts.lab.state.engine_socket('m1')}")
    assert about["Driver"] == hosts.docker("m1", *engine, "info", "--format", "{{.Driver}}")
    assert about["Swarm"]["ControlAvailable"] is True


@pytest.mark.parametrize(
    ("host", "words"), [("m1", "not supported in swarm mode"), ("w1", "from a worker node")]
)
def test_a_plugins_network_is_refused_if_it_should_span_the_swarm(hosts, host, words):
    engine = hosts.engines[host]
    with network_plugin(engine, "wide", "global"), network_plugin(engine, "near", "local"):
        assert words in hosts.refusal(host, "network", "create", "-d", "wide", "plugged")
        hosts.docker(host, "network", "create", "-d", "near", "plugged")  # The name is still free.
        hosts.docker(host, "network", "rm", "plugged")


def test_ipam_options_show_that_allocation_is_serial(hosts):
    hosts.docker("m1", "network", "create", "-d", "overlay", "--ipam-opt", "a=b", "serial")
    options = hosts.docker("m1", "network", "inspect", "-f", "{{.IPAM.Options}}", "serial")
    hosts.docker("m1", "network", "rm", "serial")
    assert options == "map[a:b com.docker.network.ipam.serial:true]"
