"""The distribution's firewalld on hosts of a lab.

It is only unpacked. If it were installed, it would filter this machine's traffic after the next boot.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

BUS: Final = "unix:abstract=system-bus"
"""Abstract sockets belong to a network namespace, so each host has its own."""

_BUS_CONFIG: Final = f"""<busconfig>
  <listen>{BUS}</listen>
  <policy user="root"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>"""

PORTS: Final = ("2377/tcp", "7946/tcp", "7946/udp", "4789/udp")
"""What the README tells users to open."""


def unpack(root: Path) -> dict[str, str]:
    """Download firewalld into a directory; return the environment variables that the lab needs for it."""
    download = ["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", "firewalld"]
    subprocess.run(download, cwd=root, check=True)
    subprocess.run(["dpkg", "--extract", *root.glob("*.deb"), root], check=True)
    (root / "bus.conf").write_text(_BUS_CONFIG)
    return {"DBUS_SYSTEM_BUS_ADDRESS": BUS, "PATH": f"{root}/usr/bin:{os.environ['PATH']}"}


@contextmanager
def running(root: Path, lab: Lab, host: str) -> Iterator[None]:
    """Run firewalld on a host, with only the cluster's ports open."""
    log = root / f"{host}.log"
    config = shutil.copytree(root / "etc/firewalld", root / host)
    with ExitStack() as stack:

        def start(*words: str) -> subprocess.Popen[bytes]:
            argv, environment = lab.argv(host, words)
            process = subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        bus = start("dbus-daemon", f"--config-file={root}/bus.conf", "--print-address")
        assert bus.stdout is not None
        assert bus.stdout.readline()
        start(
            f"{root}/usr/sbin/firewalld", "--nofork", "--nopid", f"--log-file={log}",
            f"--system-config={config}", f"--default-config={root}/usr/lib/firewalld",
        )  # fmt: skip
        opening = ("firewall-cmd", *(f"--add-port={port}" for port in PORTS))
        wait_until(  # it does not say when it is ready
            lambda: lab.run(host, *opening).returncode == 0,
            seconds=30,
            what=lambda: lab.run(host, *opening).stderr,
        )
        lab.run(host, "firewall-cmd", "--runtime-to-permanent").check_returncode()
        yield
