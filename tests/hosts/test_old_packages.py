"""The package refuses hosts that older packages have set up, and the steps that it names work."""

from __future__ import annotations

import pytest
from support.hosts.systemd_hosts import boot, booted_hosts, shut_down
from support.lab.releases import V0_11, V0_12

from swarm.release import VERSION
from swarmctl.lab.image import IMAGE, busybox_image

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(1200)]

INSTALL = "dpkg --force-unsafe-io -i"
SERVER = f"--init {IMAGE} httpd -f -h /www"
CONTAINERS = "docker inspect -f '{{.State.Pid}}' $(docker ps -q)"
INSTALLED = "dpkg-query -Wf '${Status} ${Version} ' overswarm; systemctl show -P MainPID swarm"


@pytest.fixture
def host(package, last_package, host_image, tmp_path):
    with booted_hosts("old", ("m1",), host_image, tmp_path) as (host,):
        host.run("cat > new.deb", package.read_bytes())
        host.run("cat > last.deb", last_package.read_bytes())
        host.run(f"docker import - {IMAGE}", busybox_image("page"))
        yield host


def set_up(host, old_package):
    host.run(f"cat > old.deb; {INSTALL} old.deb", old_package.read_bytes())
    host.run(f"swarm init --advertise-addr {host.address}")
    host.run("swarm network create -d overlay --attachable blue")
    host.run(
        "docker -H unix:///run/swarm/docker.sock service create -d --no-resolve-image --name web "
        f"--network blue -p 8080:80 {SERVER}"
    )
    host.until("docker network inspect blue")
    host.run(f"docker run -d --restart always --name client --network blue {SERVER}")
    assert_serving(host)


def assert_serving(host):
    host.until(f"curl --noproxy '*' -fsm 2 http://{host.address}:8080/", "page")
    host.until("docker exec client wget -qO- http://web/", "page")


def refusal(host):
    before = host.run(INSTALLED)
    refused = host.attempt(f"{INSTALL} new.deb")
    assert refused.returncode
    assert host.run(INSTALLED) == before
    return refused.stdout


def test_0_12_is_upgraded_by_way_of_0_13(host, package_of):
    set_up(host, package_of(V0_12))
    containers = host.run(CONTAINERS)
    assert "Install 0.13.0 first" in refusal(host)

    # Without the installed Python, the package cannot check, so the daemon refuses.
    host.run("rm /usr/lib/overswarm/bin/python3")
    assert host.attempt(f"{INSTALL} new.deb").returncode
    unit = host.run("systemctl show -p ActiveState,NRestarts,StatusText swarm")
    assert {"ActiveState=failed", "NRestarts=0"} < set(unit.splitlines())
    assert "Install 0.13.0 first" in unit
    assert_serving(host)
    host.run(f"docker run --rm {IMAGE} sh -c :")
    assert host.attempt(f"docker run --rm --network blue {IMAGE} sh -c :").returncode == 125

    for name in ("old", "last", "new"):
        host.run(f"{INSTALL} {name}.deb; swarm node wait")
        assert_serving(host)
    assert VERSION in host.run("swarm info")
    assert host.run(CONTAINERS) == containers


def test_a_task_of_0_11_needs_a_reboot(host, package_of):
    """Compatibility with 0.13: it keeps such a task."""
    set_up(host, package_of(V0_11))
    host.run(f"{INSTALL} last.deb; swarm node wait")
    assert "a task of 0.11 or earlier that publishes a port" in refusal(host)
    assert_serving(host)

    shut_down(host)
    boot(host)
    assert_serving(host)
    host.run(f"{INSTALL} new.deb; swarm node wait")
    assert_serving(host)
