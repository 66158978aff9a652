"""The playbooks on several hosts. The other modules here use them for their own set-up."""

from __future__ import annotations

import os
import re
import subprocess

import pytest
from support.hosts.playbooks import PASSPHRASE, PLAYBOOKS, changes, controller_of
from support.hosts.systemd_hosts import booted_hosts

from swarm.release import VERSION
from swarmctl.lab.image import IMAGE, busybox_image

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.xdist_group("package")]

SERVICE = (
    "service create -d --no-resolve-image --mode global --endpoint-mode dnsrr --network blue --init"
)
SERVER = f"{IMAGE} httpd -f -h /www"
WEB = "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -qf name=web)"
ROLES = "swarm node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}' | sort | xargs"
HEARTBEAT = (
    "curl -sS --unix-socket /run/swarm/docker.sock http://d/swarm | python3 -c 'import json, sys;"
    ' print(json.load(sys.stdin)["Spec"]["Dispatcher"]["HeartbeatPeriod"] // 10**9)\''
)
SLOW_AND_SILENT = """
mkdir -p /run/systemd/system/swarm.service.d
printf '[Service]\\nKillSignal=SIGKILL\\nExecStartPre=/bin/sleep 30\\n' \\
  > /run/systemd/system/swarm.service.d/slow.conf
systemctl daemon-reload
"""
"""The daemon stops without a restart notice, as that of 0.4.0 does, and stays away for 30 s."""
APT_HOOK = "/etc/apt/apt.conf.d/obstacle"


def start_web(hosts, docker="docker"):
    """Run a task on each host, and return what identifies its container."""
    for host in hosts:
        host.run(f"docker import - {IMAGE}", busybox_image("page"))
    hosts[0].run(f"{docker} network create -d overlay blue; {docker} {SERVICE} --name web {SERVER}")
    hosts[0].until(f"{docker} service ls", f"{len(hosts)}/{len(hosts)}")
    return [host.run(WEB) for host in hosts]


@pytest.mark.release
def test_ansible_lint_passes(tmp_path):
    result = subprocess.run(
        [
            "ansible-lint",
            "--offline",
            "--strict",
            "install.yml",
            "migrate.yml",
            "upgrade.yml",
            "roles",
        ],
        cwd=PLAYBOOKS,
        env={"HOME": str(tmp_path), "PATH": os.defpath, "LC_ALL": "C.UTF-8"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.release
def test_a_cluster_is_installed_behind_firewalls_and_grows(package, host_image, tmp_path):
    with (
        booted_hosts("pins", ("m1", "m2", "w1"), host_image, tmp_path) as hosts,
        controller_of(hosts, package) as controller,
    ):
        m1, m2, w1 = hosts
        for host in (m1, m2):
            host.run("ufw logging off; ufw allow 22/tcp; ufw --force enable")
        w1.run("apt-get install -y --no-install-recommends firewalld docker.io-")
        w1.until("firewall-cmd --state")
        controller.variables |= {
            "overswarm_firewall": "{{ 'firewalld' if 'workers' in group_names else 'ufw' }}",
            "overswarm_format": "{{ 'tar' if 'workers' in group_names else 'deb' }}",
            "overswarm_install_docker": True,
            "overswarm_config": {"replace-docker-socket": True, "share": ["/srv"]},
        }
        mistyped = "{{ {'loglevel' if inventory_hostname == 'w1' else 'log-level': 'info'} }}"
        output = controller.play("install", (m1, w1), fails=True, overswarm_config=mistyped)
        assert "unknown key 'loglevel'" in output
        assert "At w1, with the error above" in output
        assert m1.run(ROLES) == "m1 Ready Leader"

        controller.play("install", (m2, m1, w1))  # the new host must not start a cluster of its own
        assert m1.run(ROLES) == "m1 Ready Leader m2 Ready Reachable w1 Ready"
        start_web(hosts)
        assert changes(controller.play("install", hosts)) == 0


@pytest.mark.release
def test_a_locked_swarm_is_checked_and_migrated(package, host_image, tmp_path):
    with (
        booted_hosts("pmig", ("m1", "m2", "w1"), host_image, tmp_path) as hosts,
        controller_of(hosts, package) as controller,
    ):
        m1, m2, w1 = hosts
        m2.run(f"docker swarm init --autolock --advertise-addr {m2.address}")
        for host, role in ((m1, "manager"), (w1, "worker")):
            token = m2.run(f"docker swarm join-token -q {role}")
            host.run(f"docker swarm join --token {token} {m2.address}")
        controller.variables["overswarm_unlock_key"] = m2.run("docker swarm unlock-key -q")
        containers = start_web(hosts)
        m1.run(
            f"docker {SERVICE} --name proxy --constraint node.role==manager"
            " -p mode=host,published=80,target=80"
            f" --mount type=bind,src=/var/run/docker.sock,dst=/docker.sock {SERVER}"
        )
        m1.until("docker service ls", "2/2")

        w1.run(f"docker run -d --rm --name brief {SERVER}")
        assert "run with --rm (brief)" in controller.play("migrate", hosts, fails=True)
        assert {host.run("swarm info --format {{.Swarm}}") for host in hosts} == {"inactive"}
        w1.run("docker rm -f brief")

        w1.run("touch /run/swarm/dial")  # its daemon cannot join
        assert "At w1, with the error above" in controller.play("migrate", hosts, fails=True)
        w1.run("rm -f /run/swarm/dial")
        controller.play("migrate", hosts)
        assert m1.run(ROLES).replace("Leader", "Reachable") == (
            "m1 Ready Reachable m2 Ready Reachable w1 Ready"
        )
        assert [host.run(WEB) for host in hosts] == containers
        proxy = "/proc/$(docker inspect -f {{.State.Pid}} $(docker ps -qf name=proxy))/root"
        for host in (m1, m2):
            assert w1.run(f"curl -fsS {host.address}") == "page"
            assert '"web"' in host.run(
                f"curl -sS --unix-socket {proxy}/docker.sock http://d/services"
            )


@pytest.mark.release
def test_locked_managers_are_upgraded_in_turn(package, last_package, host_image, tmp_path):
    with (
        booted_hosts("pupg", ("m1", "m2", "m3"), host_image, tmp_path) as hosts,
        controller_of(hosts, package) as controller,
    ):
        m1, m2, m3 = hosts
        for host in hosts:
            host.run(
                "cat > last.deb; dpkg --force-unsafe-io -i last.deb", last_package.read_bytes()
            )
        m1.run(f"swarm init --autolock --advertise-addr {m1.address}")
        for host in (m2, m3):
            host.run(f"swarm join --token {m1.run('swarm join-token -q manager')} {m1.address}")
        containers = start_web(hosts, "docker -H unix:///run/swarm/docker.sock")
        controller.variables["overswarm_backup_passphrase"] = PASSPHRASE
        m1.run("swarm service create -d --name single --constraint node.hostname==m2 -- sleep 9999")
        m1.run("swarm update --dispatcher-heartbeat 4s")
        m1.until("swarm service ls --filter name=single", "1/1")
        single = m2.run("swarm process ps -q")

        output = controller.play("upgrade", hosts, fails=True)
        assert "This swarm uses autolock" in output
        assert VERSION not in {host.run("swarm info --format {{.Version}}") for host in hosts}

        controller.variables["overswarm_unlock_key"] = m1.run("swarm unlock-key -q")
        m3.run("systemctl restart swarm")  # locked, as after an interruption
        m2.run(SLOW_AND_SILENT)
        m3.run(f"cat > {APT_HOOK}", b'DPkg::Pre-Invoke {"false";};')
        assert "At m3, with the error above" in controller.play("upgrade", hosts, fails=True)
        assert m1.run(HEARTBEAT) == "4"

        hang = f"while [ -e {APT_HOOK} ]; do sleep 1; done; false"
        m3.run(f"cat > {APT_HOOK}", f'DPkg::Pre-Invoke {{"{hang}";}};'.encode())
        options = {"kill_at": "package.yml for m3", "overswarm_timeout": 20}
        assert "heartbeat 10s" in controller.play("upgrade", hosts, fails=True, **options)
        m3.run(f"rm {APT_HOOK}")
        m1.until("journalctl -u overswarm-restore-heartbeat.service", "Swarm updated")
        assert m1.run(HEARTBEAT) == "4"

        output = controller.play("upgrade", hosts)
        assert re.findall(r"package\.yml for (\w+)", output) == ["m3", "m1"], "the leader is last"
        assert m1.run(HEARTBEAT) == "4"
        assert m2.run("swarm process ps -q") == single
        assert {host.run("swarm info --format {{.Version}}") for host in hosts} == {VERSION}
        assert [host.run(WEB) for host in hosts] == containers
        assert len(list(controller.home.glob("backups/*.backup"))) == 4
        assert changes(controller.play("upgrade", hosts)) == 0
        for host in hosts:
            assert "restore-heartbeat" not in host.run("ls /var/lib; systemctl list-timers")
