"""The docker command and docker-py manage a swarm from another host, with a certificate."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from support.docker.docker_clients import DockerLab, docker_lab

from swarmctl.lab.processes import API_PORT, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]


@pytest.fixture(scope="module")
def hosts() -> Any:
    with docker_lab("tls", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        yield hosts


@pytest.fixture(scope="module")
def certificates(hosts: DockerLab, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Directories with a certificate for each kind of access."""
    folder = tmp_path_factory.mktemp("certificates")
    for name, words in (
        ("reader", ("--docker", "read-only")),
        ("admin", ("--docker", "full")),
        ("scheduler", ()),
        ("revoked", ("--docker", "full")),
    ):
        out = ("--out", str(folder / name))
        result = hosts.lab.run("m1", "swarm", "client-cert", "create", *words, *out, name)
        assert result.returncode == 0, result.stderr
    assert hosts.lab.run("m1", "swarm", "client-cert", "revoke", "revoked").returncode == 0
    return folder


def remote(
    hosts: DockerLab, certificate: Path | None, *words: str, stdin: str | None = None
) -> Any:
    """Run docker on w1 for the API of m1."""
    host = f"tcp://{hosts.lab.state.require('m1').address}:{API_PORT}"
    tls = ["--tls"]
    if certificate is not None:
        files = {"cacert": "ca.pem", "cert": "cert.pem", "key": "key.pem"}
        tls = ["--tlsverify", *(f"--tls{key}={certificate / file}" for key, file in files.items())]
    return hosts.lab.run("w1", "docker", *tls, "-H", host, *words, stdin=stdin)


def test_full_access(hosts: DockerLab, certificates: Path) -> None:
    def admin(*words: str, stdin: str | None = None) -> str:
        result = remote(hosts, certificates / "admin", *words, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return str(result.stdout).strip()

    assert admin("node", "ls", "--format", "{{.Hostname}}").split() == ["m1", "w1"]
    network = admin("network", "create", "-d", "overlay", "--attachable", "far")
    # The client ends its side of the connection before the answer comes.
    for name in ("far", network, network[:12]):
        run = ("run", "--rm", "-i", "--network", name, "busybox")
        assert admin(*run, "cat", stdin="hello") == "hello"
    admin("network", "rm", "far")


def test_a_reader_changes_nothing(hosts: DockerLab, certificates: Path) -> None:
    hosts.docker("m1", "run", "-d", "--name", "idle", "busybox", "sleep", "1000")
    hosts.docker("m1", "network", "create", "-d", "overlay", "kept")
    for words in (
        ("network", "rm", "kept"),
        ("network", "create", "-d", "overlay", "other"),
        ("node", "update", "--availability", "drain", "w1"),
        ("service", "create", "-d", "--no-resolve-image", "busybox"),
        ("swarm", "join-token", "worker"),
        ("swarm", "leave", "--force"),
        ("run", "--rm", "busybox", "true"),
        ("exec", "idle", "true"),
        ("rm", "-f", "idle"),
        ("cp", "idle:/etc/passwd", "-"),
    ):
        result = remote(hosts, certificates / "reader", *words)
        assert result.returncode != 0, words
        assert "read-only" in result.stderr, result.stderr
    for words, expected in (
        (("node", "ls", "--format", "{{.Hostname}}"), "m1"),
        (("network", "ls", "--format", "{{.Name}}"), "kept"),
        (("ps", "--format", "{{.Names}}"), "idle"),
        (("info", "-f", "{{.Swarm.ControlAvailable}}"), "true"),
    ):
        result = remote(hosts, certificates / "reader", *words)
        assert expected in result.stdout.split(), result.stderr
    hosts.docker("m1", "rm", "-f", "idle")
    hosts.docker("m1", "network", "rm", "kept")


DOCKER_PY = """
import sys, docker
from docker.tls import TLSConfig

url, folder = sys.argv[1:]
files = (f"{folder}/cert.pem", f"{folder}/key.pem")
tls = TLSConfig(client_cert=files, ca_cert=f"{folder}/ca.pem", verify=True)
client = docker.DockerClient(url, tls=tls)
print(*sorted(each.attrs["Description"]["Hostname"] for each in client.nodes.list()))
try:
    client.networks.create("py", driver="overlay")
except docker.errors.APIError as error:
    print(error.explanation)
"""


def test_docker_py(hosts: DockerLab, certificates: Path) -> None:
    url = f"tcp://{hosts.lab.state.require('m1').address}:{API_PORT}"
    folder = str(certificates / "reader")
    # requests would trust these authorities instead of the one that docker-py names.
    clean = ("env", "-u", "REQUESTS_CA_BUNDLE", "-u", "CURL_CA_BUNDLE")
    result = hosts.lab.run("w1", *clean, sys.executable, "-c", DOCKER_PY, url, folder)
    nodes, refusal = result.stdout.splitlines()
    assert nodes == "m1 w1", result.stderr
    assert "read-only" in refusal


PAGE = """
import http.client, json, ssl, sys

host, port, folder = sys.argv[1:]
tls = ssl.create_default_context(cafile=f"{folder}/ca.pem")
tls.load_cert_chain(f"{folder}/cert.pem", f"{folder}/key.pem")
client = http.client.HTTPSConnection(host, int(port), context=tls, timeout=60)
client.request("GET", "/ui/state")
lines = iter(client.getresponse().readline, b"")
state = next(json.loads(line[6:]) for line in lines if line.startswith(b"data: "))
print(*sorted(each["name"] for each in state["hosts"].values()))
"""


def test_the_page(hosts: DockerLab, certificates: Path) -> None:
    """A browser with a read-only certificate shows what ``swarm ui`` shows on the manager."""
    target = (hosts.lab.state.require("m1").address, str(API_PORT))
    folder = str(certificates / "reader")
    result = hosts.lab.run("w1", sys.executable, "-c", PAGE, *target, folder)
    assert result.stdout == "m1 w1\n", result.stderr


def test_other_certificates_and_none(hosts: DockerLab, certificates: Path) -> None:
    refused = remote(hosts, certificates / "scheduler", "node", "ls")
    assert "create another one with 'swarm client-cert create --docker'" in refused.stderr
    assert remote(hosts, None, "node", "ls").returncode != 0

    def is_refused() -> bool:  # the server looks every few seconds
        return "was revoked" in remote(hosts, certificates / "revoked", "node", "ls").stderr

    wait_until(is_refused, seconds=20, what="a revoked certificate is still accepted")
