"""Translates a service's volumes, bind mounts and tmpfs mounts."""

from __future__ import annotations

import hashlib
import posixpath
from typing import Final

from swarm.docker.convert import Json
from swarmctl.deploy.model import Project, Report
from swarmctl.deploy.values import escape_template, file_mode, present, size

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108
_TMPFS_DEFAULTS: Final = frozenset({"", "rw", "noexec", "nosuid", "nodev"})
_RECURSION: Final = {
    "disabled": "NonRecursive",
    "writable": "ReadOnlyNonRecursive",
    "readonly": "ReadOnlyForceRecursive",
}


def mounts(project: Project, key: str, report: Report) -> list[Json]:
    """Return a service's ``Mounts``, ordered by their targets."""
    service = project.services[key]
    translated = []
    if "shm_size" in service:
        translated.append(_tmpfs(f"{_SHARED_MEMORY}:size={service['shm_size']}", report))
    translated.extend(_tmpfs(entry, report) for entry in service.get("tmpfs", ()))
    translated.extend(_mount(project, key, entry, report) for entry in service.get("volumes", ()))
    by_target = {}
    for mount in translated:
        target = normal_target(mount["Target"])
        by_target[target] = mount | {"Target": escape_template(target)}
    return [by_target[target] for target in sorted(by_target)]


def normal_target(path: str) -> str:
    """Normalise a path in a container, so that two spellings do not become two mounts."""
    return posixpath.normpath(posixpath.join("/", path))


def _mount(project: Project, key: str, entry: Json, report: Report) -> Json:
    mount = {"Type": entry["type"], "Target": entry.get("target", "")}
    if entry.get("read_only"):
        mount["ReadOnly"] = True
    match entry["type"]:
        case "bind":
            mount["Source"] = escape_template(entry["source"])
            mount |= present(BindOptions=_bind_options(entry.get("bind")))
        case "volume":
            mount |= _volume(project, key, entry)
        case "tmpfs":
            options = entry.get("tmpfs", {})
            mount["TmpfsOptions"] = {
                "SizeBytes": int(options.get("size", 0)),
                "Mode": file_mode(options.get("mode", 0)),
            }
        case other:
            report.refuse(f"volumes of type {other} are not supported: use a volume or bind mount")
    return mount


def _bind_options(bind: Json | None) -> Json:
    if bind is None:
        return {}
    options = present(
        Propagation=bind.get("propagation"), CreateMountpoint=bind.get("create_host_path", True)
    )
    if bind.get("recursive") in _RECURSION:
        options[_RECURSION[bind["recursive"]]] = True
    return options


def _volume(project: Project, key: str, entry: Json) -> Json:
    settings = entry.get("volume", {})
    if entry.get("source"):
        definition = project.config["volumes"][entry["source"]]
    else:
        # Compose hands an anonymous volume on to the next container. Tasks need a name for that.
        digest = hashlib.sha256(normal_target(entry["target"]).encode()).hexdigest()[:8]
        definition = {"name": f"{project.service_name(key)}_{digest}_" + "{{.Task.Slot}}"}
    options = present(NoCopy=settings.get("nocopy"), Subpath=settings.get("subpath"))
    if not definition.get("external"):
        options["Labels"] = _escaped(settings.get("labels", {}) | project.labels_of(definition))
    if "driver" in definition or "driver_opts" in definition:
        options["DriverConfig"] = present(
            Name=definition.get("driver", "local"),
            Options=_escaped(definition.get("driver_opts", {})),
        )
    return present(Source=escape_template(definition["name"]), VolumeOptions=options)


def _escaped(values: dict[str, str]) -> dict[str, str]:
    return {key: escape_template(value) for key, value in values.items()}


def _tmpfs(entry: str, report: Report) -> Json:
    """Translate ``PATH[:OPTION,...]``."""
    target, _, words = entry.partition(":")
    options: Json = {}
    mount: Json = {"Type": "tmpfs", "Target": target, "TmpfsOptions": options}
    for word in words.split(","):
        name, _, value = word.partition("=")
        if name == "size":
            options["SizeBytes"] = size(value)
        elif name == "mode":
            options["Mode"] = file_mode(value)
        elif name == "ro":
            mount["ReadOnly"] = True
        elif name == "exec":
            options["Options"] = [["exec"]]
        elif name not in _TMPFS_DEFAULTS:
            report.warn(f"tmpfs {target}: the option {word} is ignored: services cannot set it")
    return mount
