"""Finds the devices and privileges that this node offers to tasks.

A device is offered if it exists and ``daemon.toml`` allows it.
"""

from __future__ import annotations

import asyncio
import glob
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import structlog

from agent.config import Options
from swarm.errors import PermissionDeniedError
from swarm.model import Task
from swarm.settings import devices

SCAN_SECONDS: Final = 5.0

MAX_OFFER: Final = 64 * 1024
"""Maximum size of the device list in this node's description, in bytes.

Every manager stores that description.
"""

_NEVER: Final = ("/dev/shm/", "/dev/mqueue/", "/dev/pts/", "/dev/fd/", "/dev/std")  # noqa: S108
"""Path prefixes that are never offered as devices.

Their entries are created by users, or differ between processes.
"""

log = structlog.get_logger(component="tasks")


class DeviceWatcher:
    """Maintains the node labels that advertise this host's devices and privileges."""

    def __init__(self, settings: Options) -> None:
        self._settings = settings
        self._is_cut = False
        # Scan at once, because managers replace tasks whose devices the node does not list.
        self.labels = self._read()

    async def run(self, changed: Callable[[], None]) -> None:
        """Call ``changed`` when a device appears or disappears."""
        while self._settings.allow_devices:
            await asyncio.sleep(SCAN_SECONDS)
            known = self.labels
            self.labels = await asyncio.to_thread(self._read)
            if self.labels != known:
                changed()

    def _read(self) -> dict[str, str]:
        paths = ",".join(sorted(find_devices(self._settings.allow_devices)))
        was_cut = self._is_cut
        self._is_cut = len(paths) > MAX_OFFER
        if self._is_cut:
            paths = paths[: MAX_OFFER + 1].rpartition(",")[0]
            if not was_cut:
                log.warning("devices.too_many", advice="name fewer in allow-devices")
        labels = {devices.DEVICES: paths} if paths else {}
        if self._settings.allow_privileged:
            labels[devices.PRIVILEGED] = "true"
        return labels


async def check_offered(settings: Options, task: Task) -> None:
    """Raise SwarmError if a task requests devices or privileges that this node does not offer.

    The node checks this itself instead of trusting the managers.
    """
    access = devices.parse(task.service_annotations.labels)
    offered: set[str] = set()
    if access.devices:
        offered = await asyncio.to_thread(find_devices, settings.allow_devices)
    if reason := access.why_refused(offered, privileged=settings.allow_privileged):
        raise PermissionDeniedError(f"this node {reason}")


def find_devices(patterns: Iterable[str]) -> set[str]:
    """Return the paths of the devices that match any of the glob patterns.

    Matching directories are searched recursively. The result includes symbolic links to devices,
    and directories that contain devices.
    """
    paths: set[str] = set()
    for pattern in patterns:
        for match in glob.iglob(pattern):  # noqa: PTH207
            paths.update(str(path) for path in _walk(Path(match)))
    paths.discard("/dev")
    return {path for path in paths if path.isascii() and devices.is_path(path)}


def _walk(path: Path) -> Iterator[Path]:
    if f"{path}/".startswith(_NEVER):
        return
    try:
        if stat.S_IFMT(os.stat(path).st_mode) in {stat.S_IFCHR, stat.S_IFBLK}:  # noqa: PTH116
            yield path
        elif not path.is_symlink():
            inside: list[Path] = []
            for child in path.iterdir():
                inside.extend(_walk(child))
            yield from inside
            if not all(entry.is_symlink() for entry in inside):  # engines leave out links
                yield path
    except OSError:
        return  # it is another kind of file, or has just disappeared
