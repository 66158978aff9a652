"""Checks that dockerd will find its containers and images after a restart.

A trial start cannot show that, because its engine is empty. And the settings that dockerd started
with may be gone from its files. So this module observes the locations that the running engine
uses, and derives the next ones by dockerd's rules.

Source: moby ``daemon/image_store_choice.go``, ``daemon/graphdriver``, ``setupRemappedRoot`` and
``initContainerd``.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarm.docker.containers import InspectedContainer, sandbox_of
from swarm.docker.process import read_strings
from swarm.docker.reloads import release_of
from swarm.linux.peers import below
from swarmctl.migrate.launch import DRIVER_VARIABLE, Launch, WouldNotStartError
from swarmctl.migrate.options import Options

_HAS_SNAPSHOTTERS: Final = (24,)
"""First Docker version that can use containerd's image store."""
_REMAPS_NAMESPACE: Final = (26,)
"""First Docker version in which userns-remap changes containerd's namespace."""
_PREFERS_SNAPSHOTTERS: Final = (29,)
"""First Docker version that uses containerd's image store by default."""

_DETECTED_DRIVERS: Final = ("overlay2", "fuse-overlayfs", "btrfs", "zfs")
"""The storage drivers that dockerd recognizes by their directories."""
_SYSTEM_CONTAINERD: Final = "/run/containerd/containerd.sock"
_STORES: Final = {True: "containerd's", False: "the classic one"}


class Location(NamedTuple):
    """A setting's value before and after the restart. An empty value is unknown."""

    subject: str
    old: str
    new: str

    def require_same(self) -> None:
        if self.old and self.new and self.old != self.new:
            raise WouldNotStartError(
                f"{self.subject} changes from {self.old} to {self.new}, which hides the containers"
                " after any restart; see daemon.json and dockerd's command line"
            )


@dataclass(frozen=True, slots=True)
class Storage:
    """Compares a running engine with its next launch.

    Attributes:
        info: the running engine's answer to ``GET /info``.
        root: its root directory, as this process sees it.
    """

    info: Mapping[str, Any]
    root: Path
    launch: Launch
    options: Options

    def check(self, running: list[InspectedContainer]) -> None:
        """Raise WouldNotStartError if a location changes. ``running`` are the containers."""
        for location in self._locations(running):
            location.require_same()

    def next_driver(self) -> str:
        """Return the next storage driver or snapshotter, or "" if dockerd will probe for one."""
        if self._chosen_driver:
            return self._chosen_driver
        if self._will_use_containerd_store():
            return "overlayfs"
        drivers = self._drivers_with_data()
        if len(drivers) > 1:
            raise WouldNotStartError(
                f"{self._data} has data of {' and '.join(drivers)}, and storage-driver is not set"
            )
        return next(iter(drivers), "")

    def _locations(self, running: list[InspectedContainer]) -> Iterator[Location]:
        value = self.options.value
        is_remapped = "name=userns" in (self.info.get("SecurityOptions") or ())
        ids = self._data.name if is_remapped else "off"
        yield Location("userns-remap", ids, self._next_ids())

        data_root = self._data.parent if is_remapped else self._data
        next_data_root = value("data-root") or value("graph") or "/var/lib/docker"
        yield Location("data-root", self._resolve(str(data_root)), self._resolve(next_data_root))

        status = dict(self.info.get("DriverStatus") or ())
        store = _STORES["snapshotter" in status.get("driver-type", "")]
        yield Location("the image store", store, _STORES[self._will_use_containerd_store()])
        yield Location("the storage driver", self.info["Driver"], self.next_driver())
        yield from self._pools(status)

        exec_root = self._resolve(value("exec-root") or "/var/run/docker")
        for sandbox in map(sandbox_of, running):
            yield Location("exec-root", self._resolve(sandbox.rpartition("/netns/")[0]), exec_root)

        address, namespace = self._containerd(running)
        own = self._resolve(f"{exec_root}/containerd/containerd.sock")
        yield Location("containerd", address, self._next_containerd() or own)
        has_suffix = is_remapped and release_of(self.info["ServerVersion"]) >= _REMAPS_NAMESPACE
        suffix = f"-{ids}" if has_suffix else ""
        yield Location("containerd-namespace", namespace, self._next_namespace(suffix))

    @property
    def _data(self) -> Path:
        return Path(self.info["DockerRootDir"])

    @property
    def _chosen_driver(self) -> str:
        return self.launch.environment.get(DRIVER_VARIABLE) or self.options.value("storage-driver")

    def _resolve(self, path: str) -> str:
        return path and os.path.realpath(self.launch.directory / path.removeprefix("unix://"))

    def _will_use_containerd_store(self) -> bool:
        release = release_of(self.info["ServerVersion"])
        feature = self.options.feature("containerd-snapshotter")
        if feature is not None or release < _PREFERS_SNAPSHOTTERS:
            return bool(feature) and release >= _HAS_SNAPSHOTTERS
        is_classic = self._chosen_driver in {*_DETECTED_DRIVERS, "vfs"}
        return not is_classic and not self._drivers_with_data()

    def _drivers_with_data(self) -> list[str]:
        retired = {"aufs", "overlay", "devicemapper"} & {self.info["Driver"]}
        data = below(self.root, str(self._data))
        return [name for name in (*_DETECTED_DRIVERS, *retired) if any((data / name).glob("*"))]

    def _pools(self, status: Mapping[str, str]) -> Iterator[Location]:
        """Yield the locations that ``storage-opts`` can move out of the data directory."""
        entries = (entry.partition("=") for entry in self.options.values("storage-opts"))
        chosen = {key.strip().lower(): value.strip() for key, _, value in entries}
        if dataset := status.get("Parent Dataset"):
            yield Location("zfs.fsname", dataset, chosen.get("zfs.fsname") or _source(self._data))
        if pool := status.get("Pool Name"):
            default = "docker-thinpool" if "dm.directlvm_device" in chosen else "none"
            next_pool = chosen.get("dm.thinpooldev", default).removeprefix("/dev/mapper/")
            is_generated = re.fullmatch(r"docker-\d+:\d+-\d+-pool", pool)
            yield Location("dm.thinpooldev", "none" if is_generated else pool, next_pool)

    def _next_ids(self) -> str:
        """Return the ``UID.GID`` of the containers' root user, which names the data directory."""
        user = self.options.value("userns-remap").partition(":")[0]
        if user in {"", "root", "0"}:
            return "off"
        name = "dockremap" if user == "default" else user
        names = {name}
        with contextlib.suppress(KeyError):
            entry = pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
            names = {entry.pw_name, str(entry.pw_uid)}
        ids = [_first_id(self.root / "etc" / file, names) for file in ("subuid", "subgid")]
        return ".".join(ids) if all(ids) else user

    def _containerd(self, running: Iterable[InspectedContainer]) -> tuple[str, str]:
        """Return containerd's address and namespace. Before Docker 27, only a shim shows them."""
        if reported := self.info.get("Containerd"):
            return self._resolve(reported["Address"]), reported["Namespaces"]["Containers"]
        for container in running:
            with contextlib.suppress(OSError, ValueError):  # It has ended, or has another parent.
                stat = (self.root / f"proc/{container['State']['Pid']}/stat").read_text()
                _state, parent, *_ = stat.rpartition(")")[2].split()
                words = read_strings(self.root / f"proc/{parent}/cmdline")
                address = words[words.index("-address") + 1]
                return self._resolve(address), words[words.index("-namespace") + 1]
        return "", ""

    def _next_containerd(self) -> str:
        """Return containerd's next address, or "" if dockerd will run its own."""
        if self.options.feature("embedded-containerd"):
            return ""
        if address := self.options.value("containerd"):
            return self._resolve(address)
        if os.path.lexists(below(self.root, _SYSTEM_CONTAINERD)):
            return self._resolve(_SYSTEM_CONTAINERD)
        return ""

    def _next_namespace(self, suffix: str) -> str:
        """Return containerd's next namespace. Only one from the file gets no ``suffix``."""
        name = self.options.value("containerd-namespace") or "moby"
        return name if "containerd-namespace" in self.options.settings else name + suffix


def _first_id(path: Path, owners: set[str]) -> str:
    """Return the start of a user's first range of subordinate IDs, or "" if there is none."""
    with contextlib.suppress(FileNotFoundError):
        for owner, start in re.findall(r"(?m)^\s*(.+):(\d+):", path.read_text(errors="replace")):
            if owner in owners:
                return str(start)
    return ""


def _source(directory: Path) -> str:
    command = [
        "findmnt",
        "--noheadings",
        "--nofsroot",
        "--output=SOURCE",
        "--target",
        str(directory),
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.stdout.strip().rpartition("\n")[2]
