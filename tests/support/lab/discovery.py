"""Runs Debian's keepalived and Avahi in the network namespaces of containers."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

KEEPALIVED, AVAHI = "/usr/sbin/keepalived", "/usr/sbin/avahi-daemon"

NETWORK_SETTINGS = (
    ("--multicast", "swarm"),
    ("--floating", "10.72.0.100"),
    ("--route", "192.168.50.0/24 via vpn"),
)
"""Flags for a network with the subnet 10.72.0.0/24, which only the current release supports."""


def require_programs() -> None:
    for program in (KEEPALIVED, AVAHI):
        if not os.access(program, os.X_OK):
            pytest.skip(f"needs {program}: run 'deploy/packages.sh discovery'")


def keepalived_conf(*addresses: str, interval: float = 1) -> str:
    """Return a configuration shared by all members, with an instance for each address."""
    return "global_defs {\n vrrp_version 3\n}\n" + "".join(
        f"vrrp_instance v{number} {{\n interface eth0\n virtual_router_id {number}\n"
        f" advert_int {interval}\n virtual_ipaddress {{\n  {address}\n }}\n}}\n"
        for number, address in enumerate(addresses, 1)
    )


def namespace_of(lab, host: str, container: str) -> str:
    """Return the network namespace of a container, of any kind, by the beginning of its name."""
    files = (lab.state.run_dir(host) / "attachments").glob("*.json")
    found = (json.loads(path.read_text()) for path in files)
    return next(each["netns"] for each in found if each["container_name"].startswith(container))


@contextlib.contextmanager
def running(netns: str, folder: Path, command: str) -> Iterator[subprocess.Popen]:
    """Run a command in a network namespace, with a folder as its ``/run``.

    All its processes end with it.
    """
    script = f"mount --bind {folder} /run && exec {command}"
    isolated = ["unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-c", script]
    with (folder / "log").open("a") as log:
        process = subprocess.Popen(["nsenter", f"--net={netns}", *isolated], stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def avahi(netns: str, folder: Path, name: str):
    """Run an Avahi daemon that announces ``NAME.local``."""
    folder.mkdir()
    (folder / "conf").write_text(
        f"[server]\nhost-name={name}\nenable-dbus=no\nallow-interfaces=eth0\n"
    )
    return running(netns, folder, f"{AVAHI} -f /run/conf --no-drop-root --no-chroot --no-rlimits")


def resolve(folder: Path, name: str, version: int) -> str:
    """Ask an Avahi daemon for the address of ``NAME.local``; empty if it finds none."""
    with socket.socket(socket.AF_UNIX) as client, contextlib.suppress(OSError):
        client.settimeout(10)
        client.connect(str(folder / "avahi-daemon/socket"))
        client.sendall(f"RESOLVE-HOSTNAME-IPV{version} {name}.local\n".encode())
        words = client.recv(1000).decode().split()
        return words[-1] if words[:1] == ["+"] else ""
    return ""
