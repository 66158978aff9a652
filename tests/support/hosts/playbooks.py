"""Runs the playbooks over SSH, from the lab's gateway, as a user with sudo."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.hosts.base import BootableHost
from support.lab.releases import PROJECT
from support.waiting import eventually

PLAYBOOKS = PROJECT / "deploy/ansible"
PASSPHRASE = "correct horse battery staple"

_SECRETS = re.compile(rf"SWM(TKN|KEY)-1-|{PASSPHRASE}")
_PROVISION = """
useradd --create-home admin
install -D -o admin -m 600 /dev/stdin /home/admin/.ssh/authorized_keys
echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin
rm -f /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/opt/repository ./' > /etc/apt/sources.list
apt-get -qq update
systemctl enable --now ssh
cat /etc/ssh/ssh_host_ed25519_key.pub
"""


class Controller:
    """The operator's machine. Hosts whose names begin with ``m`` are managers."""

    def __init__(self, home: Path, packages: Path) -> None:
        self.home = home
        self.playbooks = PLAYBOOKS
        self.variables = {
            "ansible_user": "admin",
            "ansible_ssh_private_key_file": f"{home}/key",
            "ansible_ssh_common_args": f"-F none -o UserKnownHostsFile={home}/known_hosts",
            "overswarm_packages": str(packages),
            "overswarm_timeout": 120,
        }
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", home / "key"], check=True)

    def provision(self, host: BootableHost) -> None:
        """Give a host what a cloud provider would."""
        host_key = host.run(_PROVISION, (self.home / "key.pub").read_bytes()).splitlines()[-1]
        with (self.home / "known_hosts").open("a") as known_hosts:
            known_hosts.write(f"{host.address} {host_key}\n")

    def play(
        self, name: str, hosts: Sequence[BootableHost], *, fails=False, kill_at="", **variables
    ) -> str:
        """Return a playbook's verbose output, having checked that no secret was logged.

        Ansible is killed as soon as it prints ``kill_at``.
        """
        groups = {"managers": {"hosts": {}}, "workers": {"hosts": {}}}
        for host in hosts:
            group = "managers" if host.name.startswith("m") else "workers"
            groups[group]["hosts"][host.name] = {"ansible_host": host.address}
        inventory = {"all": {"vars": self.variables | variables, "children": groups}}
        (self.home / "inventory.json").write_text(json.dumps(inventory))
        log = self.home / f"{name}.log"
        # SSH's master processes end with the PID namespace.
        command = [
            "nsenter", f"--net={hosts[0].gateway}", "unshare", "--pid", "--kill-child",
            shutil.which("ansible-playbook"), "-vvv", "-i", self.home / "inventory.json",
            self.playbooks / f"{name}.yml",
        ]  # fmt: skip
        with log.open("w") as file:
            ansible = subprocess.Popen(
                command,
                env={"HOME": str(self.home), "PATH": os.defpath, "LC_ALL": "C.UTF-8"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        with ansible:
            try:
                if kill_at:
                    eventually(lambda: kill_at in log.read_text(), True, seconds=600)
                else:
                    ansible.wait()
            finally:
                ansible.kill()
        output = re.sub(r"(?m)^(<|Using module|Pipelining).*\n", "", log.read_text())
        assert bool(ansible.returncode) == fails, (
            output[output.find("fatal:") :][:4000] + output[-1500:]
        )
        assert not _SECRETS.search(log.read_text())
        for host in hosts:  # sudo and Ansible's modules log their arguments there
            assert not _SECRETS.search(host.run("journalctl -o cat"))
        return output


def changes(output: str) -> int:
    return sum(map(int, re.findall(r" changed=(\d+)", output.split("PLAY RECAP")[1])))


@contextmanager
def controller_of(hosts: Sequence[BootableHost], package: Path) -> Iterator[Controller]:
    with tempfile.TemporaryDirectory(prefix="ansible-", dir="/tmp") as home:  # short, for sockets
        controller = Controller(Path(home), package.parent)
        for host in hosts:
            controller.provision(host)
        yield controller
