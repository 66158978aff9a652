"""``swarm migrate`` on a one-host swarm with systemd, the package and the distribution's Docker."""

from __future__ import annotations

import re

import pytest
from support.docker.docker_swarm import stack_files
from support.hosts.playbooks import controller_of
from support.hosts.systemd_hosts import SystemdHost, boot, booted_hosts, shut_down

from swarmctl.lab.image import IMAGE, busybox_image

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.xdist_group("package"),
]

DEPLOY = "docker stack deploy --resolve-image never -c stack.yml shop"
SERVER = f"--stop-timeout 1 {IMAGE} httpd -f -p 8080 -h /www"
KEPT = (
    "docker inspect -f '{{.Id}} {{.State.StartedAt}} "
    "{{.NetworkSettings.Networks.shop_blue.IPAddress}}'"
    " $(docker ps -q -f name=shop_web -f name=shop_db -f name=guest) | sort"
)
CONFIG = "/etc/docker/daemon.json"
DROP_IN = "/etc/systemd/system/docker.service.d/edit.conf"
COMMAND = "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd -H fd://"
BROKEN_EDITS = (
    (CONFIG, '{"log-opts": {"max-size": "10m", "max-files": "3"}}', "max-files"),
    (CONFIG, '{"storage-driver": "overlay3"}', "to overlay3"),
    (CONFIG, '{"containerd-namespace": "other"}', "from moby to other"),
    (CONFIG, '{"exec-root": "/run/other"}', "from /run/docker to /run/other"),
    (DROP_IN, "[Service]\nEnvironment=DOCKER_DRIVER=btrfs", "to btrfs"),
    (CONFIG, '{"hosts": ["unix:///run/docker.sock"]}', "hosts is set both"),
    (CONFIG, '{"data-root": "/srv/docker"}', "hides the containers"),
    ("/etc/default/docker", 'DOCKER_OPTS="--default-runtime nvidia"', "nvidia"),
    (DROP_IN, f"{COMMAND} --log-drivr local", "log-drivr"),
)
MACS = (
    "for id in $(docker ps -q -f name=shop_db -f name=guest); do"
    " docker exec $id sh -c 'cat /sys/class/net/*/address'; done | sort"
)


@pytest.fixture
def host(host_image, tmp_path):
    with booted_hosts("smig", ("m1",), host_image, tmp_path) as (machine,):
        machine.run(f"docker import - {IMAGE}", busybox_image("page"))
        yield machine


@pytest.fixture
def controller(host, package):
    with controller_of([host], package) as controller:
        yield controller


def await_working(host: SystemdHost) -> None:
    """Wait until plain ``docker`` sees the services, and names, data and published ports work."""
    host.until("docker service ls --format {{.Replicas}} | xargs", "1/1 1/1 2/2")
    for name in ("web", "db", "proxy"):
        host.until(f"timeout 5 docker exec guest wget -qO- http://{name}:8080", "page")
    in_db = "timeout 5 docker exec $(docker ps -qf name=shop_db)"
    host.until(f"{in_db} wget -qO- http://visitor:8080", "page")
    host.until(f"{in_db} cat /data/rows", "precious")
    for port in (80, 5432, 8000):
        host.until(f"curl -fsS -m 3 http://{host.address}:{port}", "page")


@pytest.mark.release
def test_one_host_is_migrated_reboots_and_goes_back(host, controller):
    for name, text in stack_files("/var/run/docker.sock").items():
        # The proxy has to return after the reboot.
        host.run(f"cat > {name}", text.replace("condition: none", "delay: 1s").encode())
    host.run(f"docker swarm init --advertise-addr {host.address}; {DEPLOY}")
    host.until("docker exec $(docker ps -qf name=shop_db) sh -c 'echo precious > /data/rows'")
    host.run(
        f"docker run -d --restart always --name guest --network shop_blue "
        f"--network-alias visitor {SERVER}"
    )
    host.run(f"docker run -d --restart always --name unrelated -p 8000:8080 {SERVER}")
    await_working(host)

    # This version of Docker would remove such a container.
    host.run(f"docker run -d --rm --name brief {SERVER}")
    controller.variables["overswarm_config"] = {"replace-docker-socket": True}
    refusal = controller.play("migrate", [host], fails=True)
    assert "run with --rm (brief)" in refusal
    assert "overswarm_drain: true" in refusal
    assert host.run("ls /run/docker*.sock") == "/run/docker.sock"
    host.run("docker rm -f brief")

    host.run("iptables -I DOCKER-USER -o docker_gwbridge -p tcp --dport 7000 -j DROP")
    refusal = controller.play(
        "migrate", [host], fails=True, overswarm_accepted_losses=["encryption"]
    )
    assert "add firewall to overswarm_accepted_losses" in refusal
    assert "Started: false" in host.run("swarm migrate status --accept-loss firewall")

    before = host.run(KEPT)
    macs = host.run(MACS)
    controller.play("migrate", [host], overswarm_accepted_losses=["firewall"])
    assert host.run(MACS) == macs
    assert "no steps remain" in host.run("swarm migrate")
    assert "shop_web" in host.run("docker service ls")
    await_working(host)
    proxy = "$(docker inspect -f {{.State.Pid}} $(docker ps -qf name=shop_proxy))"
    assert "shop_db" in host.run(
        f"curl -sS --unix-socket /proc/{proxy}/root/docker.sock http://docker/services"
    )
    host.run("test ! -e /etc/docker/daemon.json")
    host.run(DEPLOY)
    assert "UpdateStatus" not in host.run("docker service inspect shop_web shop_db shop_proxy")
    assert host.run(KEPT) == before

    shut_down(host)
    boot(host)
    await_working(host)

    assert host.attempt("swarm migrate undo --yes").returncode == 3
    host.run("systemctl restart docker; swarm migrate undo")
    assert host.run("ls /run/docker*.sock") == "/run/docker.sock"
    await_working(host)


@pytest.mark.release
def test_a_host_without_tasks_is_migrated_again_after_a_purge(host, package):
    host.run("cat > overswarm.deb", package.read_bytes())
    host.run("docker network create --attachable project")  # as Compose 1 does
    host.run(f"docker run -d --name app --network project {SERVER}")
    endpoint = "docker inspect -f {{.NetworkSettings.Networks.project.EndpointID}} app"
    before = host.run(endpoint)
    for has_leftovers in (False, True):
        host.run("dpkg --purge overswarm; dpkg --force-unsafe-io -i overswarm.deb")
        host.run(f"docker swarm init --advertise-addr {host.address}")
        host.until("swarm migrate check")
        assert ("keys of an earlier swarm" in host.run("swarm migrate")) == has_leftovers
        assert host.run(endpoint) == before
    host.run("ls /var/lib/docker/swarm.before-overswarm.*/certificates/swarm-node.key")


@pytest.mark.release
def test_edits_are_tried_and_a_failed_start_has_a_remedy(host, package):
    def write(path: str, text: str) -> None:
        host.run(f"install -Dm644 /dev/stdin {path}; systemctl daemon-reload", text.encode())

    host.run(f"docker swarm init --advertise-addr {host.address} --dispatcher-heartbeat 60s")
    host.run(f"docker service create -d --no-resolve-image --name web --init {IMAGE} sleep 9999")
    host.run("cat > overswarm.deb; dpkg --force-unsafe-io -i overswarm.deb", package.read_bytes())
    host.until("docker service ls", "1/1")
    task = "docker inspect -f '{{.Id}} {{.State.Pid}}' $(docker ps -q)"
    before = host.run(task)
    assert "warning" not in host.run("swarm migrate check")

    for path, text, error in BROKEN_EDITS:
        write(path, text)
        refusal = host.attempt("swarm migrate")
        assert refusal.returncode == 2, refusal.stdout
        assert error in refusal.stdout.partition("would not start")[2]
        host.run(f"rm {path}")

    # These edits are valid, but no check can foresee what ExecStartPre does.
    write(CONFIG, '{"log-opts": {"max-size": "10m"}}')
    command = f'{COMMAND} --containerd=/run/containerd/containerd.sock --label "rack=a b"'
    write(DROP_IN, f"{command}\nExecStartPre=/bin/sed -i s/max-size/max-sise/ {CONFIG}\n")
    failure = host.attempt("swarm migrate").stdout
    assert "it is unknown" not in failure
    assert "unknown log opt 'max-sise'" in failure.partition("Docker has not started again")[2]
    host.run(f"sed -i /ExecStartPre/d {DROP_IN}; sed -i s/max-sise/max-size/ {CONFIG}")
    host.run(re.search(r'start Docker with "(.*?)"', failure)[1])
    host.run("swarm migrate")
    assert host.run(task) == before


@pytest.mark.release
def test_nothing_waits_for_a_socket_that_cannot_be_redirected(host, package):
    """The migration cannot restart a daemon that runs outside its unit, as without systemd."""
    host.run(f"docker swarm init --advertise-addr {host.address} --dispatcher-heartbeat 60s")
    host.run("cat > overswarm.deb; dpkg --force-unsafe-io -i overswarm.deb", package.read_bytes())
    host.run("systemctl disable --now swarm.socket swarm")
    host.run("systemd-run --unit=by-hand -p Type=notify -p KillMode=process swarm daemon")
    result = host.attempt("swarm migrate")
    assert result.returncode == 4, result.stdout
    assert "differs: plain 'docker' does not see the swarm" in result.stdout
    assert "waiting for this to change: plain" not in result.stdout
    host.run("swarm docker-socket on; systemctl restart by-hand")
    host.until("docker node ls")
    host.run("swarm migrate")
