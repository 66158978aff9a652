"""Reads a container's resource usage and limits from its cgroups, of version 1 or 2."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TypeVar

from swarm.linux import cgroups

T = TypeVar("T")


def _or_unknown(read: Callable[[ContainerCgroups], T]) -> Callable[[ContainerCgroups], T | None]:
    """Make a method return None if its controller is missing, or the container has ended."""

    @wraps(read)
    def call(self: ContainerCgroups) -> T | None:
        try:
            return read(self)
        except (OSError, LookupError, ValueError):
            return None

    return call


class ContainerCgroups:
    """The cgroups of a container. Each method returns None if its figure is unknown.

    Args:
        membership: the content of ``/proc/PID/cgroup`` for one of the container's processes.
        container_id: the ID that the runtime has put into the name of the container's cgroup.
            The process may be further down. A cgroup without that ID is shared, and is not read.
    """

    def __init__(self, membership: str, container_id: str) -> None:
        mount = cgroups.ROOT / cgroups.MOUNT
        self._version_1: set[str] = set()
        self._directories: dict[str, Path] = {}  # by controller; "" stands for version 2
        for line in membership.splitlines():
            controllers, _, path = line.partition(":")[2].partition(":")
            above, found, below = path.lstrip("/").partition(container_id)
            own = above + found + below.partition("/")[0]
            for controller in controllers.split(","):
                self._version_1.add(controller)
                if found:
                    self._directories[controller] = mount / controller / own

    @_or_unknown
    def cpu_seconds(self) -> float:
        """Return the CPU time that the container has used."""
        if "cpuacct" in self._version_1:
            return int(self._read("cpuacct", "cpuacct.usage")) / 1e9
        return self._table("", "cpu.stat")["usage_usec"] / 1e6

    @_or_unknown
    def cpu_limit(self) -> float:
        """Return the number of cores that the container may use, or 0 if there is no limit."""
        if "cpu" in self._version_1:
            quota, period = (self._read("cpu", f"cpu.cfs_{it}_us") for it in ("quota", "period"))
        else:
            quota, period = self._read("", "cpu.max").split()
        return 0.0 if quota in {"max", "-1"} else int(quota) / int(period)

    @_or_unknown
    def memory(self) -> int:
        """Return the bytes in use. As in ``docker stats``, the inactive page cache is left out."""
        if "memory" in self._version_1:
            usage = int(self._read("memory", "memory.usage_in_bytes"))
            cache = self._table("memory", "memory.stat")["total_inactive_file"]
        else:
            usage = int(self._read("", "memory.current"))
            cache = self._table("", "memory.stat")["inactive_file"]
        return usage - cache if cache < usage else usage

    @_or_unknown
    def memory_limit(self) -> int:
        """Return the memory limit in bytes. Without a limit, this exceeds any host's memory."""
        if "memory" in self._version_1:
            return int(self._read("memory", "memory.limit_in_bytes"))
        limit = self._read("", "memory.max")
        return 2**63 if limit == "max" else int(limit)

    @_or_unknown
    def block_io(self) -> tuple[int, int]:
        """Return the bytes that were read from block devices, and those written to them."""
        if "blkio" in self._version_1:
            text = self._read("blkio", "blkio.throttle.io_service_bytes_recursive")
            counts = [line.split()[-2:] for line in text.splitlines()]
            keys = "Read", "Write"
        else:
            counts = [word.split("=") for word in self._read("", "io.stat").split() if "=" in word]
            keys = "rbytes", "wbytes"
        read, written = (sum(int(count) for name, count in counts if name == key) for key in keys)
        return read, written

    @_or_unknown
    def pids(self) -> int:
        """Return the number of processes and threads."""
        return int(self._read("pids" if "pids" in self._version_1 else "", "pids.current"))

    def _read(self, controller: str, name: str) -> str:
        return (self._directories[controller] / name).read_bytes().decode().strip()

    def _table(self, controller: str, name: str) -> dict[str, int]:
        lines = map(str.split, self._read(controller, name).splitlines())
        return {key: int(value) for key, value in lines}
