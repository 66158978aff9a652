"""A systemd host in a user namespace, like an unprivileged LXC container with nesting."""

from __future__ import annotations

import os

from support.hosts.systemd_hosts import SystemdHost
from swarmctl.lab.state import GATEWAY, SUBNET

ROOT_ID = 2 << 16
"""The user ID of the host's root on this machine."""


class UnprivilegedHost(SystemdHost):
    """A host whose ``eth0`` has its lab address and a gateway, but reaches no other host."""

    def _launch(self, command, variables):
        os.chown(self._disk / "docker", ROOT_ID, ROOT_ID)
        # The user namespace must own the network namespace, so nspawn has to create it.
        command.remove("--network-namespace-path=/proc/self/ns/net")
        command += [
            f"--private-users={ROOT_ID}",
            "--private-users-ownership=chown",
            "--bind=/run/sys:/run/sys",  # Containers can mount sysfs only if one is fully visible.
        ]
        script = command.index("-ec") + 1
        sysfs = "mkdir /run/sys; mount -t sysfs none /run/sys; mount -o remount,bind,ro /sys"
        command[script] = (
            command[script]
            .replace("lowerdir=", "metacopy=on,lowerdir=")  # chown need not copy the files
            .replace('exec "$@"', f'{sysfs}; exec "$@"')
        )
        super()._launch(command, variables)

    def await_boot(self):
        super().await_boot()
        self.run("ip netns add gateway; ip link add eth0 type veth peer name cable netns gateway")
        gateway = f"{SUBNET[GATEWAY]}/{SUBNET.prefixlen}"
        self.run(f"ip -n gateway address add {gateway} dev cable; ip -n gateway link set cable up")
        self.run(f"ip address add {self.address}/{SUBNET.prefixlen} dev eth0; ip link set eth0 up")
        self.run(f"ip route add default via {SUBNET[GATEWAY]}")
