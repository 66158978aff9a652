"""The hosts that are configured: one that boots Debian, and a lighter one for emulated machines."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from support.configured import paths
from support.hosts.systemd_hosts import SystemdHost
from swarmctl.lab.image import IMAGE, busybox_image
from swarmctl.lab.state import Host

_UNITS = "etc/systemd/system"
_NO_ROUTER = "net.ipv4.ip_forward=0"
"""A new namespace inherits this setting, and the daemon leaves existing forwarding enabled."""
_BOOT_UNIT = """
[Service]
Type=oneshot
ExecStart=/bin/sh -e /etc/at-boot
[Install]
RequiredBy=swarm.service
"""


def unpack(package, layer):
    """Create a layer for the hosts' image, with our package and the Docker that is on the PATH."""
    subprocess.run(["dpkg-deb", "--extract", package, layer], check=True)
    layer.chmod(0o755)
    files = {
        f"{_UNITS}/at-boot.service": _BOOT_UNIT,
        f"{_UNITS}/swarm.service.d/last.conf": "[Unit]\nAfter=at-boot.service\n",
        f"{_UNITS}/docker.service.d/engine.conf": f"""[Service]
            Environment=PATH={_engine().parent}:/usr/sbin:/usr/bin
            ExecStart=
            ExecStart={_engine()} -H fd://
        """,
        "etc/at-boot": "",
        "etc/sysctl.d/00-no-router.conf": f"{_NO_ROUTER}\n",
    }
    for name, text in files.items():
        (layer / name).parent.mkdir(parents=True, exist_ok=True)
        (layer / name).write_text(text)
    (layer / _UNITS / "containerd.service").symlink_to("/dev/null")  # dockerd starts its own


def _engine():
    return Path(shutil.which("dockerd"))


class DebianWorker:
    """Has systemd, Docker and our package."""

    services = ("process", "image")
    paths = paths.ALL

    def __init__(self, lab, image, disk):
        lab.build(["m1"])
        shared = {_engine().parents[1]} - {Path("/usr")}
        entry = Host(name="w1", role="bare", number=2)
        self.host = SystemdHost(lab.state, entry, image, disk, shared=shared)
        self.run = self.host.run
        self.log = self.host.journal
        (disk / "files/etc/resolv.conf").write_text(f"nameserver {paths.SERVER}\n")

    def join(self, token):
        self.host.power_on()
        self.host.await_boot()
        self.run(f"docker import - {IMAGE}", busybox_image(""))
        self.run("systemctl enable at-boot; systemctl enable --now swarm.socket swarm.service")
        self.run(f"swarm join --token {token} {paths.MANAGER}:2377")

    def prepare(self, configuration):
        """Install its programs, and have the next boot apply it before the daemon starts."""
        if configuration.packages:
            self.run(f"""
                rm -f /etc/apt/sources.list.d/*
                echo 'deb [trusted=yes] file:/opt/repository ./' > /etc/apt/sources.list
                printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin /usr/sbin/policy-rc.d
                export DEBIAN_FRONTEND=noninteractive
                apt-get -qq update
                apt-get -qq install --no-install-recommends {configuration.packages}
            """)
        self.run("cat >> /etc/at-boot", f"{configuration.at_boot}\n".encode())
        self.run(f"echo After={configuration.unit} >> /{_UNITS}/swarm.service.d/last.conf")

    def start_again(self, connect):
        self.host.cut_power()
        self.host.power_on()
        connect()
        self.host.await_boot()


class LabWorker:
    """Has only a daemon, so it suits configurations that need no files."""

    services = ("process",)
    paths = paths.WITHOUT_DOCKER

    def __init__(self, lab):
        lab.build(["m1", "w1"])
        self._lab = lab
        self.run(f"sysctl -w {_NO_ROUTER}")

    def run(self, script):
        result = self._lab.run("w1", "sh", "-ec", script)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def log(self):
        return self._lab.state.log("w1").read_text()[-6000:]

    def join(self, token):
        self._lab.join("w1", paths.MANAGER, token, detect=True)

    def prepare(self, configuration):
        assert not configuration.packages

    def start_again(self, _connect):
        """Leaving removes all that the daemon has put into the kernel."""
        self._lab.run("w1", "swarm", "leave", "--force").check_returncode()
        self._lab.kill("w1")
        self._lab.start("w1")
        self.join(self._lab.tokens("m1")["worker"])
