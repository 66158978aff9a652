"""Translates a service's volumes, bind mounts and tmpfs mounts."""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import BindOptions, Mount, TmpfsOptions, VolumeOptions
from swarm.api.docker.swarmkit.types_pb2 import Driver
from swarm.docker.convert import Json
from swarm.docker.replica_volumes import SLOT_TEMPLATE, normal_target, replica_volume
from swarm.util.sizes import parse_size
from swarmctl.deploy.model import ClusterState, Project, Report
from swarmctl.deploy.specs import mounts_of
from swarmctl.deploy.values import choice, escape_template, file_mode

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108
_DRIVE: Final = re.compile(r"[a-zA-Z]:")
_TMPFS_DEFAULTS: Final = frozenset({"", "rw", "noexec", "nosuid", "nodev"})


def mounts(project: Project, key: str, cluster: ClusterState, report: Report) -> list[Mount]:
    """Return a service's mounts, ordered by their targets."""
    service = project.services[key]
    translated = []
    if "shm_size" in service:
        translated.append(_tmpfs(f"{_SHARED_MEMORY}:size={service['shm_size']}", report))
    translated.extend(_tmpfs(entry, report) for entry in service.get("tmpfs", ()))
    translated.extend(_mount(project, key, entry, report) for entry in service.get("volumes", ()))
    deployed = cluster.services.get(project.service_name(key))
    known = {mount.target for mount in mounts_of(deployed.spec)} if deployed else set()
    by_target = {}
    for mount in translated:
        _check_paths(mount, known, report)
        target = normal_target(mount.target)
        mount.target = escape_template(target)
        by_target[target] = mount
    return [by_target[target] for target in sorted(by_target)]


def _check_paths(mount: Mount, known: Container[str], report: Report) -> None:
    """Report paths that are not absolute, which an engine would refuse under Compose.

    ``known`` has the targets that the service is deployed with.
    """
    source = mount.source if mount.type == specs_pb2.MOUNT_TYPE_BIND else ""
    if path := next(filter(_DRIVE.match, (source, mount.target)), ""):
        report.refuse(
            f"{path} is not an absolute path: Compose takes a single letter for a Windows drive, so"
            " give the volume a longer name"
        )
    elif not mount.target.startswith(("/", "{{")):
        target = normal_target(mount.target)
        if target not in known:  # Stored data: before 0.14, it was mounted below the root.
            report.refuse(f"{mount.target} is not an absolute path: write {target}")


def _mount(project: Project, key: str, entry: Json, report: Report) -> Mount:
    mount = Mount(target=entry.get("target", ""), read_only=entry.get("read_only", False))
    match entry["type"]:
        case "bind":
            mount.type = specs_pb2.MOUNT_TYPE_BIND
            mount.source = escape_template(entry["source"])
            if "bind" in entry:
                mount.bind_options.CopyFrom(_bind_options(entry["bind"]))
        case "volume":
            mount.MergeFrom(_volume(project, key, entry))
        case "tmpfs":
            settings = entry.get("tmpfs", {})
            options = TmpfsOptions(
                size_bytes=int(settings.get("size", 0)), mode=file_mode(settings.get("mode", 0))
            )
            mount.MergeFrom(Mount(type=specs_pb2.MOUNT_TYPE_TMPFS, tmpfs_options=options))
        case other:
            report.refuse(f"volumes of type {other} are not supported: use a volume or bind mount")
    return mount


def _bind_options(bind: Json) -> BindOptions:
    recursion = bind.get("recursive")
    return BindOptions(
        propagation=choice(BindOptions, "propagation", bind.get("propagation"), "propagation"),
        create_mountpoint=bind.get("create_host_path", True),
        non_recursive=recursion == "disabled",
        read_only_non_recursive=recursion == "writable",
        read_only_force_recursive=recursion == "readonly",
    )


def _volume(project: Project, key: str, entry: Json) -> Mount:
    settings = entry.get("volume", {})
    if entry.get("source"):
        definition = project.config["volumes"][entry["source"]]
    else:
        # Compose hands an anonymous volume on to the next container. Tasks need a name for that.
        name = replica_volume(project.service_name(key), entry["target"], SLOT_TEMPLATE)
        definition = {"name": name}
    options = VolumeOptions(no_copy=settings.get("nocopy"), subpath=settings.get("subpath"))
    if not definition.get("external"):
        options.labels.update(_escaped(settings.get("labels", {}) | project.labels_of(definition)))
    if "driver" in definition or "driver_opts" in definition:
        driver_options = _escaped(definition.get("driver_opts", {}))
        driver = Driver(name=definition.get("driver", "local"), options=driver_options)
        options.driver_config.CopyFrom(driver)
    return Mount(
        type=specs_pb2.MOUNT_TYPE_VOLUME,
        source=escape_template(definition["name"]),
        volume_options=options if options.ListFields() else None,
    )


def _escaped(values: dict[str, str]) -> dict[str, str]:
    return {key: escape_template(value) for key, value in values.items()}


def _tmpfs(entry: str, report: Report) -> Mount:
    """Translate ``PATH[:OPTION,...]``."""
    target, _, words = entry.partition(":")
    mount = Mount(type=specs_pb2.MOUNT_TYPE_TMPFS, target=target, tmpfs_options=TmpfsOptions())
    for word in words.split(","):
        name, _, value = word.partition("=")
        if name == "size":
            mount.tmpfs_options.size_bytes = parse_size(value)
        elif name == "mode":
            mount.tmpfs_options.mode = file_mode(value)
        elif name == "ro":
            mount.read_only = True
        elif name == "exec":
            mount.tmpfs_options.options = '[["exec"]]'
        elif name not in _TMPFS_DEFAULTS:
            report.warn(f"tmpfs {target}: the option {word} is ignored: services cannot set it")
    return mount
