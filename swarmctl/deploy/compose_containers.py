"""Reads the containers that plain Compose has created for a project."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from swarm.contract import PROJECT_LABEL
from swarm.docker.compose_labels import NUMBER_LABEL, SERVICE_LABEL, is_one_off
from swarm.docker.convert import Json
from swarm.docker.replica_volumes import is_temporary, normal_target

_GENERATED_NAME: Final = re.compile(r"[0-9a-f]{64}")
_ENDPOINT_SETTINGS: Final = ("Aliases", "DriverOpts", "GwPriority", "IPAMConfig", "Links")


class Storage(NamedTuple):
    """A volume or a host's path that a container mounts."""

    source: str
    is_volume: bool
    is_writable: bool


@dataclass(frozen=True, slots=True)
class ComposeContainer:
    """A container of a Compose project. ``inspected`` is the engine's description."""

    inspected: Json = field(repr=False)

    @property
    def id(self) -> str:
        return str(self.inspected["Id"])

    @property
    def name(self) -> str:
        return str(self.inspected["Name"]).removeprefix("/")

    @property
    def service(self) -> str:
        """The key of its service in the Compose file."""
        return self._labels.get(SERVICE_LABEL, "")

    @property
    def number(self) -> int:
        number = self._labels.get(NUMBER_LABEL, "")
        return int(number) if number.isdecimal() else 1

    @property
    def directory(self) -> str:
        """The project's directory, as seen by the Compose that has created the container."""
        return self._labels.get(f"{PROJECT_LABEL}.working_dir", "")

    @property
    def is_one_off(self) -> bool:
        return is_one_off(self._labels)

    @property
    def is_running(self) -> bool:
        return self.inspected["State"]["Status"] in {"running", "paused", "restarting"}

    @property
    def is_starting(self) -> bool:
        """Whether it runs, and its health check has no result yet."""
        health = self.inspected["State"].get("Health") or {}
        return self.is_running and health.get("Status") == "starting"

    @property
    def stop_seconds(self) -> int:
        """How long the engine lets it take to stop."""
        return int(self.inspected["Config"].get("StopTimeout") or 10)

    @property
    def restart_policy(self) -> Json:
        """Its restart policy, which is empty if it is never restarted."""
        policy: Json = self.inspected["HostConfig"].get("RestartPolicy") or {}
        return {} if policy.get("Name", "") in {"", "no"} else policy

    @property
    def ports(self) -> set[tuple[str, int]]:
        """The protocol and the number of each port that it has on the host."""
        ports = set()
        for key, bindings in (self.inspected["NetworkSettings"].get("Ports") or {}).items():
            for binding in bindings or ():
                if binding["HostPort"].isdecimal():
                    ports.add((key.partition("/")[2], int(binding["HostPort"])))
        return ports

    @property
    def endpoints(self) -> dict[str, Json]:
        """The settings that would connect it to each of its networks again, by their names."""
        endpoints = {}
        for name, endpoint in (self.inspected["NetworkSettings"].get("Networks") or {}).items():
            endpoints[name] = {key: endpoint[key] for key in _ENDPOINT_SETTINGS if key in endpoint}
        return endpoints

    @property
    def storage(self) -> dict[str, Storage]:
        """Its volumes and host paths, by their targets."""
        storage = {}
        for mount in self.inspected.get("Mounts") or ():
            if mount["Type"] in {"volume", "bind"}:
                is_volume = mount["Type"] == "volume"
                source = mount["Name"] if is_volume else mount["Source"]
                target = normal_target(mount["Destination"])
                storage[target] = Storage(source, is_volume, bool(mount.get("RW")))
        return storage

    def inherited_volumes(self, service: Json, *, with_unlisted: bool) -> dict[str, str]:
        """Return the volumes that Compose would hand to the next container, by their targets.

        Those are the ones at paths for which the service's file names no source. Those that only
        the image declares count ``with_unlisted``, unless they are for temporary files.
        """
        entries = {normal_target(entry["target"]): entry for entry in service.get("volumes", ())}
        declared = set(map(normal_target, self.inspected["Config"].get("Volumes") or ()))
        volumes = {}
        for target, storage in self.storage.items():
            if entry := entries.get(target):
                is_inherited = entry["type"] == "volume" and not entry.get("source")
            else:
                is_anonymous = target in declared or bool(_GENERATED_NAME.fullmatch(storage.source))
                is_inherited = is_anonymous and with_unlisted and not is_temporary(target)
            if storage.is_volume and is_inherited:
                volumes[target] = storage.source
        return volumes

    @property
    def _labels(self) -> Mapping[str, str]:
        return self.inspected["Config"].get("Labels") or {}
