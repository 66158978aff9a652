"""Runs iptables, and inspects the tables of its legacy backend without creating them."""

from __future__ import annotations

import ctypes
import os
import shutil
import socket
import struct
import subprocess
from pathlib import Path
from typing import Final

from swarm.errors import HostError
from swarm.linux.distribution import how_to_install
from swarm.linux.ipv6 import ip_versions

FAMILIES: Final = {4: "ip", 6: "ip6"}
"""The netfilter family of each IP version, which is also the prefix of its program's name."""
HOOKS: Final = ("prerouting", "input", "forward", "output", "postrouting")
"""The netfilter hooks, in the order of the kernel's numbers for them."""

ISOLATION_STAGE_1: Final = "DOCKER-ISOLATION-STAGE-1"
"""Docker's chain that selects the packets which leave one of its bridges."""
ISOLATION_STAGE_2: Final = "DOCKER-ISOLATION-STAGE-2"
"""Docker's chain that drops packets to its bridges."""

_TIMEOUT: Final = 20.0
_LOCK_SECONDS: Final = "5"

# linux/netfilter_ipv4/ip_tables.h, linux/netfilter_ipv6/ip6_tables.h
_SO_GET_INFO: Final = 64
_SO_GET_ENTRIES: Final = 65
_INFO: Final = struct.Struct("32x I 5I 5I 4x I")
"""``struct ipt_getinfo``: valid hooks, offsets of their first rules and policies, table size."""
_ENTRIES_HEADER: Final = struct.Struct("32s I 0Q")
_VERDICT_OFFSET: Final = {4: 144, 6: 200}
_VERDICT_ACCEPT: Final = -2
_LIBC: Final = ctypes.CDLL(None)


def run_iptables(program: str, *arguments: str) -> str:
    """Run a variant of iptables and return its output.

    Raises:
        HostError: the program is missing or has failed.
    """
    path = shutil.which(program, path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
    if path is None:
        raise HostError(
            f"the firewall of this host uses iptables, but {program} is missing:"
            f" {how_to_install('iptables')}"
        )
    try:
        result = subprocess.run(
            [path, "-w", _LOCK_SECONDS, *arguments],
            capture_output=True,
            errors="replace",
            check=False,
            timeout=_TIMEOUT,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError(f"{program} cannot be run: {error}") from error
    if result.returncode:
        raise HostError(f"{program} failed: {result.stderr.strip()}")
    return result.stdout


def legacy_state(version: int, table: str, hook: str) -> bytes | None:
    """Return a fingerprint of a legacy table, if its chain for ``hook`` filters packets.

    The result is None if the table or chain does not exist. It is empty if the chain has no rules
    and accepts everything. Such chains are common: even ``iptables-legacy -L`` in a container
    creates the table, on a host that may lack that program.
    """
    try:
        names = Path(f"/proc/thread-self/net/{FAMILIES[version]}_tables_names").read_text()
    except OSError:
        return None
    if table not in names.split() or version not in ip_versions():
        return None
    info = _getsockopt(version, _SO_GET_INFO, table.encode(), _INFO.size)
    valid_hooks, *offsets, size = _INFO.unpack(info)
    if not size:  # The call failed, so the chain may have rules.
        return info
    number = HOOKS.index(hook)
    if not valid_hooks & (1 << number):
        return None
    first_rule = offsets[number]
    policy = offsets[len(HOOKS) + number]
    if first_rule != policy:
        return info
    header = _ENTRIES_HEADER.pack(table.encode(), size)
    entries = _getsockopt(version, _SO_GET_ENTRIES, header, len(header) + size)
    (verdict,) = struct.unpack_from("i", entries, len(header) + policy + _VERDICT_OFFSET[version])
    return b"" if verdict == _VERDICT_ACCEPT else info


def _getsockopt(version: int, option: int, request: bytes, size: int) -> bytes:
    """Call getsockopt(2) with ``request`` in its buffer, and return the resulting buffer.

    Python's own wrapper cannot pass input. If the call fails, the buffer is returned unchanged.
    """
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    level = socket.IPPROTO_IP if version == 4 else socket.IPPROTO_IPV6
    buffer = ctypes.create_string_buffer(request, size)
    with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
        _LIBC.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(ctypes.c_uint(size)))
    return buffer.raw
