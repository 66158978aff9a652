"""Our socket in front of a real engine that stops, starts slowly, or is busy with a container."""

import contextlib
import http.client
import json
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.docker.docker_clients import docker_lab
from support.waiting import eventually

from swarm.contract import DOCKER_SOCKET
from swarmctl.engineapi.upstream.engine_state import ANSWER_SECONDS

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STALL_SECONDS = round(ANSWER_SECONDS) + 10
STACK = '{version: "3.8", services: {web: {image: busybox, deploy: {replicas: 0}}}}'
LOW_VNI = "com.docker.network.driver.overlay.vxlanid_list=257"


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("state", "m1") as hosts:
        hosts.form("m1")
        docker(hosts, f"network create -d overlay --attachable -o {LOW_VNI} blue")
        yield hosts


def docker(hosts, command, stdin=None):
    return hosts.docker("m1", *command.split(), stdin=stdin)


@contextlib.contextmanager
def request(hosts, method, path, body=None):
    with contextlib.closing(http.client.HTTPConnection("swarm")) as client:
        client.sock = socket.socket(socket.AF_UNIX)
        client.sock.settimeout(200)
        client.sock.connect(str(hosts.lab.state.run_dir("m1") / DOCKER_SOCKET))
        headers = {"Content-Type": "application/json"}
        client.request(method, f"/v1.44{path}", body and json.dumps(body), headers)
        with client.getresponse() as response:
            assert response.status < 300, response.read()
            yield response


def call(hosts, method, path, body=None):
    with request(hosts, method, path, body) as response:
        return json.loads(response.read() or "{}")


def recreate(hosts, name):
    """Replace a container with a stopped copy of its description, and return the warnings."""
    old = call(hosts, "GET", f"/containers/{name}/json")
    networking = {"EndpointsConfig": old["NetworkSettings"]["Networks"]}
    copy = old["Config"] | {"HostConfig": old["HostConfig"], "NetworkingConfig": networking}
    call(hosts, "DELETE", f"/containers/{name}?force=1")
    return call(hosts, "POST", f"/containers/create?name={name}", copy)["Warnings"]


def test_a_container_can_be_recreated_from_its_description_again_and_again(hosts):
    def reconnect():
        for action in ("disconnect", "connect"):
            call(hosts, "POST", f"/networks/blue/{action}", {"Container": "my-app.1"})

    docker(hosts, "run -d --name my-app.1 --network blue busybox sleep 900")
    assert not recreate(hosts, "my-app.1")
    with request(hosts, "GET", "/containers/my-app.1/stats") as samples:
        assert samples.readline()
    reconnect()
    docker(hosts, "start my-app.1")
    assert not recreate(hosts, "my-app.1")
    docker(hosts, "start my-app.1")
    reconnect()  # This time, the agent has inspected it before it gets another MAC address.
    recreate(hosts, "my-app.1")
    docker(hosts, "rm my-app.1")


def test_only_swarm_commands_work_while_the_engine_is_stopped(hosts):
    engine = hosts.engines["m1"]
    deploy = ("swarm", "stack", "deploy", "--resolve-image=never", "-c", "-", "shop")
    assert hosts.lab.run("m1", *deploy, stdin=STACK).returncode == 0
    client = docker(hosts, "version -f {{.Client.Version}}")
    sends_headers = tuple(map(int, client.split(".")[:2])) >= (27, 1)
    engine.stop()
    try:
        assert hosts.refusal("m1", "info")
        figures = ("info", "--format={{.ServerVersion}}")
        ours = hosts.lab.run("m1", "docker", *figures)
        assert ours.returncode == engine.attempt(*figures).returncode
        for command in (
            "version",
            "ps",
            "network ls",
            "network inspect bridge",
            "network prune -f",
        ):
            assert "engine is down" in hosts.refusal("m1", *command.split())
        result = hosts.lab.run("m1", *deploy, stdin=STACK)
        assert (result.returncode == 0) == sends_headers, result.stderr
        assert "m1" in hosts.lab.run("m1", "swarm", "node", "ls").stdout
        docker(hosts, "service update -d --network-add blue shop_web")
        docker(hosts, "stack rm shop")
        docker(hosts, f"network rm {docker(hosts, 'network create -d overlay green')[:12]}")
        names = docker(hosts, "network ls --filter scope=swarm --format {{.Name}}")
        assert names.split() == ["blue", "ingress"]
    finally:
        engine.start("--experimental")
    with request(hosts, "GET", "/_ping") as response:
        assert response.headers["Docker-Experimental"] == "true"


@pytest.mark.release
def test_a_new_api_process_knows_that_the_engine_is_down(hosts):
    hosts.engines["m1"].stop()
    try:
        hosts.lab.kill("m1")
        hosts.lab.start("m1")
        eventually(lambda: hosts.refusal("m1", "version"), lambda text: "engine is down" in text)
        assert "engine is down" in hosts.refusal("m1", "network", "ls")
    finally:
        hosts.engines["m1"].start()


@pytest.mark.release
def test_requests_and_events_wait_for_a_slow_start(hosts):
    engine = hosts.engines["m1"]
    # After a crash, dockerd stops this container before it serves.
    docker(hosts, f"run -d --network none --stop-timeout {STALL_SECONDS} busybox sleep 900")
    with request(hosts, "GET", '/events?filters={"type":["volume"]}') as events:
        docker(hosts, "volume create before")
        assert b"before" in events.readline()
        engine.stop(signal.SIGKILL)
        engine.socket.unlink()
        engine.launch()
        eventually(engine.socket.exists, True)
        assert "DockerRootDir" in call(hosts, "GET", "/info")
        docker(hosts, "volume create after")
        assert b"after" in events.readline()


@pytest.mark.release
def test_commands_wait_for_a_container_that_a_copy_has_locked(hosts):
    docker(hosts, "run -d --name busy busybox sleep 900")
    copy = ["docker", "-H", f"unix://{hosts.engines['m1'].socket}", "cp", "busy:/bin", "-"]
    commands = ("exec busy echo", "logs busy", "inspect busy", "network connect blue busy")
    with ThreadPoolExecutor() as pool, subprocess.Popen(copy, stdout=subprocess.PIPE) as copying:
        assert copying.stdout.read(1)
        waiting = [pool.submit(docker, hosts, command) for command in commands]
        time.sleep(STALL_SECONDS)
        assert not any(future.done() for future in waiting)
        copying.communicate()
        for future in waiting:
            future.result()
    docker(hosts, "rm -f busy")
