"""Finds the processes of containers, and reads their state. All calls block."""

from __future__ import annotations

import contextlib
import math
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from agent.dns.resolvconf import parse_name_servers
from agent.linux.init_process import CONTAINER_ID

_SOCKET: Final = re.compile(r"socket:\[(\d+)\]")
_MAX_RESOLV_CONF: Final = 1 << 16


class Processes:
    """A snapshot of the host's processes, by network namespace."""

    def __init__(self) -> None:
        self._by_namespace: dict[int, list[int]] = defaultdict(list)
        # A full host has thousands of processes, for which pathlib takes longer than the kernel.
        for name in filter(str.isdecimal, os.listdir("/proc")):  # noqa: PTH208
            with contextlib.suppress(OSError):
                self._by_namespace[os.stat(f"/proc/{name}/ns/net").st_ino].append(int(name))  # noqa: PTH116

    def inside(self, netns: str) -> list[int]:
        """Return the IDs of the processes in a namespace, lowest first."""
        try:
            return sorted(self._by_namespace.get(Path(netns).stat().st_ino, ()))
        except OSError:
            return []

    def namespaces_of(self, container_ids: Collection[str]) -> dict[str, str]:
        """Return paths to the namespaces of those containers that have one of their own."""
        host = Path("/proc/thread-self/ns/net").stat().st_ino
        paths = {}
        for namespace, pids in self._by_namespace.items():
            if namespace == host:
                continue
            for pid in pids:
                with contextlib.suppress(OSError):
                    ids = CONTAINER_ID.findall(Path(f"/proc/{pid}/cgroup").read_text())
                    if ids and ids[-1] in container_ids:
                        paths[ids[-1]] = f"/proc/{pid}/ns/net"
                    break
        return paths


def find_members(container_ids: Collection[str]) -> dict[str, tuple[int, str]]:
    """Return the oldest process of each container, with the content of its ``/proc/PID/cgroup``.

    The PIDs that an engine reports are of no use if it has a PID namespace of its own.
    """
    members: dict[str, dict[int, str]] = defaultdict(dict)
    for name in filter(str.isdecimal, os.listdir("/proc")):  # noqa: PTH208
        try:
            with open(f"/proc/{name}/cgroup", "rb", buffering=0) as file:  # noqa: PTH123
                membership = file.read().decode(errors="replace")
        except OSError:
            continue
        for container_id in containers_of(membership):
            if container_id in container_ids:
                members[container_id][int(name)] = membership
    found = {}
    for container_id, memberships in members.items():
        pid = oldest(list(memberships))
        found[container_id] = pid, memberships[pid]
    return found


def containers_of(membership: str) -> set[str]:
    """Return the IDs of the containers that a process is in, given its ``/proc/PID/cgroup``."""
    # Under systemd, Podman also names the cgroup of its monitor after the container.
    return {it for it in set(CONTAINER_ID.findall(membership)) if f"conmon-{it}" not in membership}


def socket_owners(pids: Iterable[int]) -> Iterator[tuple[str, str]]:
    """Yield the inode of each socket that one of the processes has, and that process's name."""
    for pid in pids:
        process = Path(f"/proc/{pid}")
        with contextlib.suppress(OSError):  # The process has exited.
            name = (process / "comm").read_text(errors="replace").strip()
            for descriptor in (process / "fd").iterdir():
                if match := _SOCKET.fullmatch(str(descriptor.readlink())):
                    yield match[1], name


def stopped_servers(pids: Sequence[int], inodes: Collection[str]) -> tuple[str, ...]:
    """Return the names of the stopped processes with listening sockets that no other one has."""
    stopped = set(filter(_is_stopped, pids))
    if not stopped:
        return ()
    served = dict(socket_owners(set(pids) - stopped))
    unserved = set(inodes) - served.keys()
    return tuple(sorted({name for inode, name in socket_owners(stopped) if inode in unserved}))


def cpu_milliseconds(pids: Iterable[int], inodes: Collection[str]) -> int:
    """Return the processor time of those processes that have one of the sockets."""
    ticks = 0
    for pid in pids:
        if any(inode in inodes for inode, _ in socket_owners([pid])):
            with contextlib.suppress(OSError):
                fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()
                ticks += sum(map(int, fields[11:13]))  # utime and stime
    return ticks * 1000 // os.sysconf("SC_CLK_TCK")


def oldest(pids: Sequence[int]) -> int:
    """Return the process that has started first, or 0. It need not have the lowest ID."""

    def start_ticks(pid: int) -> float:
        try:
            return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()[19])
        except (OSError, IndexError):
            return math.inf

    return min(pids, key=start_ticks, default=0)


def _is_stopped(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].startswith(b"T")
    except OSError:
        return False


def name_servers_of(pid: int) -> tuple[str, ...] | None:
    """Return the name servers in a process's resolv.conf, or None if that is no readable file.

    The container controls the path, so it may lead to a FIFO or a device.
    """
    try:
        handle = os.open(f"/proc/{pid}/root/etc/resolv.conf", os.O_PATH | os.O_NOFOLLOW)
    except OSError:
        return None
    try:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            return None
        with Path(f"/proc/self/fd/{handle}").open("rb") as file:
            return parse_name_servers(file.read(_MAX_RESOLV_CONF))
    except OSError:
        return None
    finally:
        os.close(handle)
