"""Overswarm on a machine with the profile of :mod:`kernel.hardening`.

A lab's hosts share the machine's kernel settings, but have their own ``/run``. So in the last test,
the machine itself is the host.
"""

from __future__ import annotations

import json
import resource
import subprocess
import tarfile
from pathlib import Path

import pytest
from kernel import hardening
from kernel.test_engine import CALL_SECONDS, IPVS, MODPROBE, show
from support.docker.docker_clients import docker_lab
from support.docker.readme import connect_two_hosts
from support.waiting import eventually

from swarmctl.lab.image import busybox_image

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

KERNEL_OPTIONS = hardening.KERNEL_OPTIONS
SETTING = "ipv6.disable=1"
SECRET = "correct horse"
CREATE = "service create --detach --no-resolve-image --stop-grace-period 1s"
SERVE_SECRETS = "httpd -f -p 8000 -h /run/secrets"
FETCH = "busybox timeout 10 busybox wget -qO-"
ADDRESS = "192.0.2.1"
ENGINE = "unix:///run/engine.sock"
"""Docker's socket. A migration would need systemd to redirect the default one."""


@pytest.fixture(scope="module", autouse=True)
def hardened():
    hardening.apply()
    resource.setrlimit(resource.RLIMIT_NOFILE, (65536, 65536))
    subprocess.run([MODPROBE.read_text().strip(), "-a", "br_netfilter", *IPVS], check=True)


def await_secret(fetch):
    eventually(fetch, lambda result: result.stdout == SECRET, seconds=15)


def test_two_hardened_hosts(monkeypatch, tmp_path):
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    with docker_lab("hard", "m1", "w1") as hosts:
        check_ipv6_addresses_are_refused(hosts.lab)
        connect_two_hosts(hosts)
        show("the README's hosts are connected")
        start_service(hosts)
        check_published_port(hosts.lab)
        for host in ("w1", "m1"):
            hosts.lab.kill(host)
            check_published_port(hosts.lab)
            hosts.lab.start(host)
        hosts.lab.await_ready("m1", 2)
        check_published_port(hosts.lab)
        show("the daemons have restarted")
        check_new_containers(hosts.lab)
        check_diagnostics(hosts.lab, tmp_path / "bundle.tar.gz")
        check_ipv6_networks_are_refused(hosts)


def check_ipv6_addresses_are_refused(lab):
    result = lab.run("m1", "swarm", "init", "--advertise-addr", "2001:db8::1")
    assert result.returncode != 0
    assert SETTING in result.stderr


def start_service(hosts):
    hosts.docker("m1", "secret", "create", "word", "-", stdin=SECRET)
    for command in (
        "network create -d overlay --attachable --opt overswarm.l2=true lan",
        (
            f"{CREATE} --name vault --constraint node.hostname==w1 --network blue --network lan"
            f" --publish 8080:8000 --secret word --user 1000 busybox {SERVE_SECRETS}"
        ),
    ):
        hosts.docker("m1", *command.split())


def check_published_port(lab):
    for client, entry in (("m1", "w1"), ("w1", "m1")):
        url = f"http://{lab.state.require(entry).address}:8080/word"
        await_secret(lambda client=client, url=url: lab.run(client, *FETCH.split(), url))


def check_new_containers(lab):
    """Reach the service at its virtual address, and at another host's port through ``gw0``."""
    urls = ("http://vault:8000/word", f"http://{lab.state.require('w1').address}:8080/word")
    for network in ("blue", "lan"):
        run = f"swarm process run -d --name on-{network} --network {network} -- sleep 9999"
        started = lab.run("m1", *run.split())
        assert started.returncode == 0, started.stderr
        for url in urls:
            fetch = f"swarm process exec on-{network} {FETCH} {url}"
            await_secret(lambda fetch=fetch: lab.run("m1", *fetch.split()))


def check_diagnostics(lab, bundle):
    for host in ("m1", "w1"):
        with lab.client(host) as client:
            assert client.info().fast_path == "on"
    doctor = lab.run("m1", "swarm", "doctor", "--bundle", str(bundle))
    assert doctor.returncode == 0, doctor.stdout + doctor.stderr
    assert SETTING in doctor.stdout
    with tarfile.open(bundle) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            content = archive.extractfile(member).read()
            assert b"cannot read the network configuration" not in content, member.name


def check_ipv6_networks_are_refused(hosts):
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "--ipv6", "six")
    assert SETTING in hosts.refusal("m1", "run", "--network", "six", "busybox", "echo")
    hosts.docker("m1", *CREATE.split(), "--name", "six", "--network", "six", "busybox", "echo")
    eventually(
        lambda: hosts.docker("m1", "service", "ps", "--no-trunc", "six"),
        lambda tasks: SETTING in tasks,
        seconds=15,
    )


def attempt(script):
    command = ["sh", "-ec", script]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)


def run(script):
    result = attempt(script)
    assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
    return result.stdout


def start_docker_swarm(directory):
    """Make the machine a Docker swarm. Its processes end with the machine."""
    (directory / "image").write_bytes(busybox_image("page"))
    Path("/var/lib/daemon.json").write_text(json.dumps({"storage-driver": "vfs"}))
    run(f"""
        hostname m1
        ip link set lo up
        ip link add eth0 up type veth peer name peer
        ip link set peer up
        ip address add {ADDRESS}/24 dev eth0
        setsid dockerd -H {ENGINE} --config-file /var/lib/daemon.json > /run/out/dockerd.log 2>&1 &
    """)
    eventually(lambda: attempt("docker version").returncode, 0, seconds=30)
    run(f"""
        docker import {directory}/image localhost/busybox
        docker swarm init --advertise-addr {ADDRESS}
        printf '{SECRET}' | docker secret create word -
        printf '#!/bin/sh\\nexec {SERVE_SECRETS}\\n' | docker config create script -
    """)


def publish_secret(docker, port):
    """Start a service whose user is not root, and whose command is a config."""
    run(
        f"{docker} {CREATE} --name on-{port} --publish {port}:8000 --user 1000 --secret word"
        " --config source=script,target=/serve,mode=0555 localhost/busybox /serve"
    )


def await_port(port):
    await_secret(lambda: attempt(f"{FETCH} http://{ADDRESS}:{port}/word"))
    show(f"port {port} answers")


def test_a_hardened_docker_swarm_migrates(monkeypatch, tmp_path):
    monkeypatch.setenv("DOCKER_HOST", ENGINE)
    start_docker_swarm(tmp_path)
    publish_secret("docker", 8001)
    await_port(8001)

    run(f"setsid swarm daemon --engine {ENGINE} > /run/out/daemon.log 2>&1 &")
    eventually(Path("/run/swarm/swarm.sock").exists, True, seconds=30)
    run("swarm migrate --timeout 120")
    await_port(8001)
    publish_secret("docker -H unix:///run/swarm/docker.sock", 8002)
    await_port(8002)
