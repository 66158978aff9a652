"""Loads ``br_netfilter``, which lets a router track and translate bridged connections.

Unlike other modules, the kernel does not load it on demand.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from typing import Final

from agent.linux import sysctl
from swarm.errors import HostError

_SYSCTLS: Final = tuple(
    f"net/bridge/bridge-nf-call-{program}" for program in ("iptables", "ip6tables", "arptables")
)
_TIMEOUT: Final = 30


def load() -> None:
    """Load the module unless it is present. Must be called in the host's namespace.

    Raises:
        HostError: it cannot be loaded.
    """
    if _is_loaded():
        return
    if modprobe := _find_modprobe():
        command = [modprobe, "br_netfilter"]
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(command, capture_output=True, check=False, timeout=_TIMEOUT)
    if not _is_loaded():
        raise HostError(
            "bridged networks need the kernel module br_netfilter: run 'modprobe br_netfilter' on "
            "the host, or use a kernel built with CONFIG_BRIDGE_NETFILTER"
        )
    # By default the module sends the frames of the host's own bridges through its firewall, which
    # would cut off virtual machines, for example. Programs that need this turn it on themselves.
    for name in _SYSCTLS:
        sysctl.write(name, "0")


def _find_modprobe() -> str | None:
    """Return the program with which the kernel loads modules, or else the one on the path."""
    with contextlib.suppress(OSError):
        configured = (sysctl.ROOT / "kernel/modprobe").read_text(encoding="utf-8").strip()
        if program := shutil.which(configured):
            return program
    return shutil.which("modprobe")


def _is_loaded() -> bool:
    return sysctl.read(_SYSCTLS[0]) is not None
