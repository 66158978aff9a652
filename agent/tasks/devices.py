"""The devices and privileges that this node offers to tasks: those that it has, and that ``daemon.toml`` allows."""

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
"""Bytes of paths in this node's description, which all managers store."""

_NEVER: Final = ("/dev/shm/", "/dev/mqueue/", "/dev/pts/", "/dev/fd/", "/dev/std")  # noqa: S108
"""Users create the entries there, or they differ between processes."""

log = structlog.get_logger(component="tasks")


class DeviceWatcher:
    """Keeps ``labels``, the offer in this node's description."""

    def __init__(self, settings: Options) -> None:
        self._settings = settings
        self._is_cut = False
        # Not later: managers replace the tasks whose devices a description lacks.
        self.labels = self._read()

    async def run(self, changed: Callable[[], None]) -> None:
        """Call ``changed`` when a device appears or disappears."""
        while self._settings.allow_devices:
            await asyncio.sleep(SCAN_SECONDS)
            known, self.labels = self.labels, await asyncio.to_thread(self._read)
            if self.labels != known:
                changed()

    def _read(self) -> dict[str, str]:
        paths = ",".join(sorted(find_devices(self._settings.allow_devices)))
        was_cut, self._is_cut = self._is_cut, len(paths) > MAX_OFFER
        if self._is_cut:
            paths = paths[: MAX_OFFER + 1].rpartition(",")[0]
            if not was_cut:
                log.warning("devices.too_many", advice="name fewer in allow-devices")
        labels = {devices.DEVICES: paths} if paths else {}
        return labels | ({devices.PRIVILEGED: "true"} if self._settings.allow_privileged else {})


async def check_offered(settings: Options, task: Task) -> None:
    """Raise a SwarmError if a task asks for more than this node offers, whatever the managers believe."""
    access = devices.parse(task.service_annotations.labels)
    found = await asyncio.to_thread(find_devices, settings.allow_devices) if access.devices else ()
    if reason := access.why_refused(found, privileged=settings.allow_privileged):
        raise PermissionDeniedError(f"this node {reason}")


def find_devices(patterns: Iterable[str]) -> set[str]:
    """Return the devices that match a pattern or are in a directory that does, links to them, and such directories."""
    matches = (Path(each) for pattern in patterns for each in glob.iglob(pattern))  # noqa: PTH207
    found = (str(path) for match in matches for path in _walk(match))
    return {path for path in found if path.isascii() and devices.is_path(path) and path != "/dev"}


def _walk(path: Path) -> Iterator[Path]:
    if f"{path}/".startswith(_NEVER):
        return
    try:
        if stat.S_IFMT(os.stat(path).st_mode) in {stat.S_IFCHR, stat.S_IFBLK}:  # noqa: PTH116
            yield path
        elif not path.is_symlink():
            inside = [found for child in path.iterdir() for found in _walk(child)]
            yield from inside
            if not all(each.is_symlink() for each in inside):  # engines leave out links
                yield path
    except OSError:
        return  # it is another kind of file, or has just disappeared
