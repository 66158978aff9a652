"""A pipeline deploys to dockerd's TLS port before a migration, after it, and after an undo."""

from __future__ import annotations

import json
import re

import pytest
from support.docker.operator_ca import OperatorCa
from support.hosts.systemd_hosts import boot, booted_hosts, shut_down
from support.manual import example

from swarmctl.lab.image import IMAGE, busybox_image

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1200),
]

STACK = f"""
version: "3.8"
services:
  web:
    image: {IMAGE}
    command: [sleep, "9999"]
    stop_grace_period: 1s
    deploy: {{endpoint_mode: dnsrr, replicas: "$COUNT"}}
"""
FILES = {
    f"tls{key}": f"/root/server/{name}.pem"
    for key, name in (("cacert", "ca"), ("cert", "cert"), ("key", "key"))
}
FLAGS = " ".join(f"--{key}={path}" for key, path in FILES.items())
TLS = {"tlsverify": True, **FILES}
CONFIG = "/etc/docker/daemon.json"
DROP_IN = "/etc/systemd/system/docker.service.d/tls.conf"
COMMAND = "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd"
SETUPS = {
    "flags": {DROP_IN: f"{COMMAND} -H fd:// \\\n -H tcp://0.0.0.0:2376 --tlsverify {FLAGS}\n"},
    "file": {
        DROP_IN: COMMAND,
        CONFIG: json.dumps({"hosts": ["tcp://0.0.0.0:2376", "fd://"], **TLS}, indent=2),
    },
    "socket": {
        "/etc/systemd/system/docker.socket.d/tls.conf": "[Socket]\nListenStream=2376\n",
        CONFIG: json.dumps(TLS),
    },
}


def docker(client, address="127.0.0.1"):
    return f"DOCKER_CERT_PATH=/root/{client} docker --tlsverify -H 'tcp://{address}:2376'"


@pytest.fixture
def host(host_image, package, tmp_path, setup):
    ca = OperatorCa()
    issued = {
        "server": ca.issue(purpose="server"),
        "pipeline": ca.issue(),
        "expired": ca.issue(days=-1),
        "foreign": OperatorCa().issue(),
    }
    files = {path: text.encode() for path, text in SETUPS[setup].items()}
    files |= {"stack.yml": STACK.encode(), "anonymous/ca.pem": ca.pem}
    for name, (certificate, key) in issued.items():
        files |= {f"{name}/ca.pem": ca.pem, f"{name}/cert.pem": certificate, f"{name}/key.pem": key}
    with booted_hosts("stls", ("m1",), host_image, tmp_path) as (machine,):
        for path, content in files.items():
            machine.run(f"install -Dm644 /dev/stdin {path}", content)
        machine.run("systemctl daemon-reload; systemctl restart docker.socket docker")
        machine.run("systemctl reset-failed docker")
        machine.run(f"docker import - {IMAGE}", busybox_image("page"))
        machine.run(
            f"docker swarm init --advertise-addr {machine.address} --dispatcher-heartbeat 1m"
        )
        machine.run("cat > new.deb; dpkg --force-unsafe-io -i new.deb", package.read_bytes())
        yield machine


def check_port(host, replicas):
    deploy = "stack deploy --resolve-image never -c stack.yml shop"
    host.run(f"COUNT={replicas} {docker('pipeline')} {deploy}")
    host.until(f"{docker('pipeline', '[::1]')} service ls", f"{replicas}/{replicas}")
    for client in ("anonymous", "foreign", "expired"):
        refusal = host.attempt(f"{docker(client)} ps")
        assert refusal.returncode
        assert re.search("tls: |reset|broken pipe", refusal.stdout), refusal.stdout


@pytest.mark.parametrize(
    ("setup", "is_late"), [("flags", False), ("file", False), ("socket", False), ("file", True)]
)
def test_the_printed_steps_move_the_port_and_the_manual_moves_it_back(host, is_late):
    check_port(host, 1)
    container = host.run("docker ps -q")
    steps = "\n".join(re.findall(r"(?m)^    (.+)", host.run("swarm migrate check")))
    if is_late:
        host.run(f"""sed -i.good '1a "data-root": "/srv",' {CONFIG}""")
        assert "cannot move to Overswarm: Docker would not" in host.run(
            "swarm migrate check --drain --force"
        )
        host.run(f"mv {CONFIG}.good {CONFIG}")
        assert steps in re.sub(r"(?m)^ +", "", host.run("swarm migrate"))
        assert "not a swarm manager" in host.attempt(f"{docker('pipeline')} node ls").stdout
    host.run(steps, seconds=400)
    check_port(host, 2)
    assert (container in host.run("docker ps -q")) != is_late

    assert "replace reader/ca.pem" in host.run("swarm client-cert create --docker read-only reader")
    host.run("cp server/ca.pem reader")
    assert "shop_web" in host.run(f"{docker('reader')} service ls")
    assert "read-only" in host.attempt(f"{docker('reader')} service rm shop_web").stdout

    undo = host.attempt("swarm migrate undo --yes")
    assert (undo.returncode, "Move the port back" in undo.stdout) == (3, True)
    host.run("systemctl reset-failed docker")
    host.run(example("tls-port-back"))
    host.run("swarm migrate undo")
    assert "dockerd" in host.run("ss -Hltnp src :2376")
    check_port(host, 3)


# A prompt discards earlier input, and so could cut a key in two that is typed ahead.
ANSWER_PROMPTS = """
: > screen
typed=0
for n in $(seq 1500); do
    [ ! -e ended ] || break
    if [ "$(grep -c 'enter unlock key' screen)" -gt $typed ]; then cat key; typed=$((typed + 1)); fi
    sleep 0.2
done | script -qefc 'trap "touch ended" EXIT; sh -e steps' screen
"""


@pytest.mark.parametrize("setup", ["flags"])
def test_a_manager_with_autolock_migrates_moves_its_port_and_reboots(host):
    """The uploads' flag is lost in a reload, so live-restore stays on with any Docker."""
    config = "/etc/docker/a ${b} %n.json"
    host.run(f"install -Dm644 /dev/stdin '{config}'", b"{}")
    escaped = config.replace("$", "$$").replace("%", "%%")
    flags = f'--max-concurrent-uploads=2 --config-file "{escaped}"'
    host.run(f"sed -i 's|--tlsverify|& {flags}|' {DROP_IN}")
    host.run("systemctl daemon-reload; systemctl restart docker")
    host.until("docker swarm update --autolock; docker swarm unlock-key -q > key")
    script = 'trap "sleep $1; echo clean >> /data/$0; exit" INT; while :; do sleep 1; done'
    options = f"--stop-signal INT --mount type=bind,src=/root,dst=/data {IMAGE} sh -c '{script}'"
    # At a shutdown, a container that Docker Swarm has created gets 10 s, whatever its service says.
    host.run(f"docker service create -q --no-resolve-image {options} task 2")
    host.run(
        f"docker run -d --name alone --restart unless-stopped --stop-timeout 60 {options} alone 12"
    )
    report = host.run("swarm migrate check")
    assert "Next, on this host: the commands above" in report
    host.run("cat > steps", "\n".join(re.findall(r"(?m)^    (.+)", report)).encode())
    host.run(ANSWER_PROMPTS, seconds=400)
    check_port(host, 1)
    assert host.run("docker info -f '{{.LiveRestoreEnabled}}'").strip() == "true"
    as_deployed = "--stop-grace-period 1m --label overswarm.health=patient"
    host.run(f"docker service create -q --no-resolve-image {as_deployed} {options} new 12")

    host.run("systemctl daemon-reload")
    shut_down(host)
    boot(host)
    assert host.run("cat task alone new").split() == 3 * ["clean"]
    assert host.run(f"cat '{config}'") == "{}"
    host.until("docker ps --format '{{.Names}}'", "alone")
    host.run("swarm unlock < key; swarm node wait")
    check_port(host, 2)
