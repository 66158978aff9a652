"""Decides which volumes and homes ``swarm compose down --volumes`` removes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Mount, ServiceSpec
from swarm.docker.replica_volumes import replica_volume
from swarm.model import SlotHome
from swarm.reports.volumes import ProjectVolume, RemainingVolume
from swarm.settings.local_data import is_local_data
from swarm.settings.policy import STACK_LABEL
from swarmctl.deploy.model import Project
from swarmctl.deploy.specs import mounts_of

_ANONYMOUS: Final = re.compile(r"(.+)_[0-9a-f]{8}_(\d*|[0-9a-z]{25}|\{\{.*\}\})")
"""Matches the names that ``swarm deploy`` gives to anonymous volumes, and captures the service."""

_HELD_BY_TASK: Final = re.compile(r"container (.+)\.[0-9a-z]+\.[0-9a-z]{25} uses it")
"""Compatibility with 0.13: its nodes name the service whose task has a volume only in words."""

_PLACEHOLDER: Final = re.compile(r"\{\{.*?\}\}")


@dataclass(frozen=True, kw_only=True)
class VolumeChoice:
    """What is known about a project's volumes.

    Attributes:
        project: its name.
        removed: the specs of the services that are being removed.
        others: those of all other services of the swarm.
        file: its Compose file with all profiles, if one was selected.
        keys: the services of that file that the command selects, deployed or not.
        is_whole: whether the whole project is removed, and not only some services.
        homes: the homes of all slots, which name the volumes that only images declare.
    """

    project: str
    removed: Collection[ServiceSpec]
    others: Collection[ServiceSpec]
    file: Project | None
    keys: Collection[str] = ()
    is_whole: bool
    homes: Collection[SlotHome] = ()

    @cached_property
    def names(self) -> set[str]:
        """The names of the volumes that the services mount, or that the file declares."""
        names = self._in_use | self._declared.keys()
        return {name for name in names if "{{" not in name}

    @property
    def own_names(self) -> list[str]:
        """The volumes that would be removed wherever they exist, with ``*`` for a placeholder."""
        names = self._in_use | self._declared.keys()
        volumes = (ProjectVolume(name=name, project=self.project) for name in names)
        own = (item.name for item in volumes if self.concerns(item) and not self.why_kept(item))
        return sorted({_PLACEHOLDER.sub("*", name) for name in own})

    @property
    def may_have_volumes(self) -> bool:
        """Whether a node that cannot be asked may have one of the project's volumes.

        Only the services tell which anonymous volumes there are, since images declare some.
        """
        return not self.removed or bool(self.own_names)

    def concerns(self, volume: ProjectVolume) -> bool:
        """Return whether a volume is worth a line, be it removed or kept."""
        if self.is_whole and (volume.project == self.project or volume.name in self._declared):
            return True
        # A name that only fits a placeholder may be anybody's.
        is_known = volume.project == self.project or volume.name in self.names
        return is_known and _are_using(self.removed, volume.name)

    def why_kept(self, volume: ProjectVolume) -> str:
        """Return why a volume that :meth:`concerns` the project stays, or an empty string."""
        mounts = _mounting(self.removed, volume.name)
        declared = [
            external for name, external in self._declared.items() if _fits(name, volume.name)
        ]
        if any(declared) or not all(map(self._is_own, mounts)):
            return "it is external"
        if volume.is_shared:
            return "it is shared storage"
        if volume.project not in {"", self.project}:
            return f"it belongs to project {volume.project}"
        for spec in self.others:
            if _are_using([spec], volume.name):
                return f"service {spec.annotations.name} uses it"
        if self.file is None:
            return "" if volume.project else "the project has not created it"
        return self._why_unselected(self.file, volume.name)

    def _why_unselected(self, file: Project, name: str) -> str:
        """Return why Compose would keep a volume of the project, or an empty string."""
        users = {key for key in file.services if _uses(file, key, name)}
        unselected = users.difference(self.keys)
        if unselected and (unselected == users or not self.is_whole):
            return f"it is for service {min(unselected)}, which is not selected"
        return "" if users else "no service of the Compose file uses it"

    def is_held_briefly(self, volume: RemainingVolume) -> bool:
        """Return whether a node keeps a volume only for a task of a removed service."""
        service = volume.service
        if not service and (match := _HELD_BY_TASK.fullmatch(volume.reason)):
            service = match[1]
        if any(spec.annotations.name == service for spec in self.others):
            return False
        is_removed = any(spec.annotations.name == service for spec in self.removed)
        return is_removed or service.startswith(f"{self.project}_")

    def homeless(self, with_homes: Iterable[str], found: Collection[ProjectVolume]) -> set[str]:
        """Return those of the services ``with_homes`` that leave no data on their nodes.

        The services of a project that is gone are known only by their names.
        """
        kept = [volume for volume in found if self.concerns(volume) and self.why_kept(volume)]
        local = [volume.name for volume in kept if not volume.is_shared]
        specs = {spec.annotations.name: spec for spec in self.removed}
        longer = tuple(f"{volume.project}_" for volume in found if self._is_longer(volume.project))
        names = set()
        for name in with_homes:
            if spec := specs.get(name):
                is_bound = any(map(_is_host_data, mounts_of(spec)))
                if not (is_bound or any(_are_using([spec], volume) for volume in local)):
                    names.add(name)
            elif self.is_whole and not local and self._was_service(name, longer):
                names.add(name)
        return names

    def _was_service(self, name: str, longer: tuple[str, ...]) -> bool:
        if self.file is None:
            return name.startswith(f"{self.project}_") and not name.startswith(longer)
        for key in self.keys:
            if self.file.service_name(key) == name:
                mounts = self.file.services[key].get("volumes", ())
                return all(entry["type"] != "bind" or entry.get("read_only") for entry in mounts)
        return False

    def _is_longer(self, project: str) -> bool:
        return project.startswith(f"{self.project}_")

    def _is_own(self, mount: Mount) -> bool:
        return mount.volume_options.labels.get(STACK_LABEL) == self.project

    @cached_property
    def _in_use(self) -> set[str]:
        """The volumes of the removed services. The names may have placeholders."""
        names = {mount.source for mount in _volumes(self.removed)}
        removed = {spec.annotations.name for spec in self.removed}
        for home in self.homes:
            paths = home.anonymous_paths if home.service in removed else ()
            names.update(replica_volume(home.service, path, home.slot) for path in paths)
        return names

    @cached_property
    def _declared(self) -> dict[str, bool]:
        """Whether each volume of the file is external, by its name."""
        volumes = (self.file.config.get("volumes") or {}) if self.file else {}
        return {volume["name"]: bool(volume.get("external")) for volume in volumes.values()}


def _uses(file: Project, key: str, volume: str) -> bool:
    """Return whether a service of a file mounts a volume, or has it as an anonymous one."""
    anonymous = _ANONYMOUS.fullmatch(volume)
    if anonymous and anonymous[1] == file.service_name(key):
        return True
    mounts = (entry for entry in file.services[key].get("volumes", ()) if entry["type"] == "volume")
    sources = filter(None, (entry.get("source") for entry in mounts))
    return any(_fits(file.config["volumes"][source]["name"], volume) for source in sources)


def _volumes(specs: Iterable[ServiceSpec]) -> list[Mount]:
    mounts = (mount for spec in specs for mount in mounts_of(spec))
    return [mount for mount in mounts if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and mount.source]


def _are_using(specs: Collection[ServiceSpec], volume: str) -> bool:
    """Return whether some services may mount a volume, or have it as a replica volume."""
    anonymous = _ANONYMOUS.fullmatch(volume)
    if anonymous and any(spec.annotations.name == anonymous[1] for spec in specs):
        return True
    return bool(_mounting(specs, volume))


def _mounting(specs: Iterable[ServiceSpec], volume: str) -> list[Mount]:
    """Return the mounts that may lead to a volume."""
    mounts = []
    for spec in specs:
        for mount in _volumes([spec]):
            source = re.sub(r"\{\{\s*\.Service\.Name\s*\}\}", spec.annotations.name, mount.source)
            if _fits(source, volume):
                mounts.append(mount)
    return mounts


def _fits(template: str, name: str) -> bool:
    """Return whether a template may yield a name. A placeholder stands for any text."""
    return bool(re.fullmatch(".*".join(map(re.escape, _PLACEHOLDER.split(template))), name))


def _is_host_data(mount: Mount) -> bool:
    return mount.type == specs_pb2.MOUNT_TYPE_BIND and is_local_data(mount)
