"""Builds and updates Docker API service specs from command-line options.

An option that was not given is None, or an empty tuple if it is repeatable. Zero, False and the
empty string are values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import click

from swarm.contract import PROCESS_KIND
from swarmctl.cli.parsing.inputs import env_file
from swarmctl.cli.parsing.options import put
from swarmctl.cli.services.addressing import apply_addressing, edit_ports
from swarmctl.cli.services.allowlist_flags import edit_clients
from swarmctl.cli.services.commands import set_replicas
from swarmctl.cli.services.device_flags import edit_devices
from swarmctl.cli.services.flags import COLLECTIONS, PORTS, PROCESS_FIELDS, SETTINGS, Collection
from swarmctl.cli.services.label_flags import edit_labels
from swarmctl.cli.services.policy_flags import edit_rules
from swarmctl.cli.services.values import Json

Flags = Mapping[str, Any]
"""Option values, keyed by the option's long name, such as ``--replicas``."""
Resolver = Callable[[str, str], str]
"""A function that resolves a kind (``network``, ``secret`` or ``config``) and a name to an ID."""

MODES: Final = {
    "replicated": "Replicated",
    "global": "Global",
    "replicated-job": "ReplicatedJob",
    "global-job": "GlobalJob",
}


def is_given(value: object) -> bool:
    return value is not None and value != ()


def new_spec(command: Sequence[str], flags: Flags, resolve: Resolver) -> Json:
    """Return the spec that the options of ``create`` describe.

    Raises:
        click.UsageError: an option is invalid, or does not apply to this service.
        NotFoundError: a network, secret or config does not exist.
    """
    image = flags["--image"]
    if not command and not image:
        raise click.UsageError("a COMMAND or --image is required")
    if image:
        task: Json = {"ContainerSpec": {"Image": image, "Args": list(command)}}
    else:
        task = {"Runtime": PROCESS_KIND, "ProcessSpec": {"Args": list(command)}}
    reference = command[0] if command else image
    without_digest, _, _ = reference.partition("@")
    _, _, program = without_digest.rpartition("/")
    spec: Json = {
        "Name": flags["--name"] or program.partition(":")[0],
        "TaskTemplate": task,
        "Mode": {MODES[flags["--mode"]]: {}},
        "EndpointSpec": {"Mode": "vip"},
    }
    flags = dict(flags)
    if flags["--mode"].startswith("replicated") and flags["--replicas"] is None:
        flags["--replicas"] = 1
    if flags["--mode"] == "replicated-job" and not flags["--max-concurrent"]:
        flags["--max-concurrent"] = flags["--replicas"]
    from_files: list[str] = []
    for file in flags["--env-file"]:
        from_files.extend(env_file(file))
    flags["--env"] = (*from_files, *flags["--env"])
    _Editor(spec, flags, resolve).apply(suffix="")
    return spec


def update_spec(spec: Json, flags: Flags, resolve: Resolver) -> None:
    """Apply the options of ``update`` to a spec. Raises the same errors as :func:`new_spec`."""
    task = spec["TaskTemplate"]
    if "ProcessSpec" in task:
        task.pop("ContainerSpec", None)  # a copy for clients that expect an image
    editor = _Editor(spec, flags, resolve)
    for name, path in (("--image", "Container.Image"), ("--args", "Container.Args")):
        if flags[name] is not None:
            editor.set(name, path, flags[name])
    if flags["--force"]:
        task["ForceUpdate"] = task.get("ForceUpdate", 0) + 1
    editor.apply(suffix="-add")


class _Editor:
    """Applies the options that ``create`` and ``update`` have in common."""

    def __init__(self, spec: Json, flags: Flags, resolve: Resolver) -> None:
        self._spec = spec
        self._flags = flags
        self._resolve = resolve
        self._has_image = "ContainerSpec" in spec["TaskTemplate"]

    def apply(self, suffix: str) -> None:
        """Apply the options to the spec. ``suffix`` is ``-add`` for an update, otherwise empty."""
        self._set_mode()
        self._set_health_check()
        self._set_log_options()
        self._set_capabilities()
        for setting in SETTINGS:
            name = setting.names.split()[-1]
            value = self._flags[name]
            if value is None or (name.startswith("--health-") and self._flags["--no-healthcheck"]):
                continue
            if setting.path.startswith(("UpdateConfig", "RollbackConfig")):
                self._spec.setdefault(setting.path.partition(".")[0], {"Parallelism": 1})
            self.set(name, setting.path, value)
        # Edit the ports last, because they depend on the result of --label.
        for collection in sorted(COLLECTIONS, key=lambda collection: collection.path == PORTS):
            name = collection.names.split()[-1]
            added = self._flags[name + suffix]
            removed = self._flags.get(f"{name}-rm", ())
            given = name + suffix if added else f"{name}-rm"
            if collection.path == PORTS:
                edit_clients(self._spec, self._flags)
            try:
                if (added or removed) and collection.path == PORTS:
                    edit_ports(self._spec, added, removed)
                elif added or removed:
                    self._edit(given, collection, added, removed)
            except click.BadParameter as error:
                error.param_hint = given
                raise
        edit_labels(self._spec, self._flags)
        apply_addressing(self._spec, self._flags, suffix)
        edit_devices(self._spec, self._flags, suffix)
        edit_rules(self._spec, self._flags, suffix)

    def set(self, option: str, path: str, value: object) -> None:
        put(self._spec, self._keys(option, path), value)

    def _get(self, option: str, path: str) -> Any:
        value: Any = self._spec
        for key in self._keys(option, path):
            value = (value or {}).get(key)
        return value

    def _needs_image(self, path: str) -> bool:
        """Return whether the field at ``path`` requires an image and the service has none."""
        first, *rest = path.split(".")
        return not self._has_image and (
            rest[:1] == ["LogDriver"] or (first == "Container" and rest[0] not in PROCESS_FIELDS)
        )

    def _keys(self, option: str, path: str) -> list[str]:
        first, *rest = path.split(".")
        if self._needs_image(path):
            raise click.UsageError(
                f"{option} applies only to services that were created with --image"
            )
        container = "ContainerSpec" if self._has_image else "ProcessSpec"
        aliases = {"Task": ["TaskTemplate"], "Container": ["TaskTemplate", container]}
        return [*aliases.get(first, [first]), *rest]

    def _edit(
        self, option: str, collection: Collection, added: Sequence[str], removed: Sequence[str]
    ) -> None:
        current = self._get(option, collection.path) or {}
        if collection.is_map:
            entries = list(current.items())
        else:
            entries = list(current)
        key = collection.key
        removes = collection.removes or (lambda entry, text: key(entry) == text)
        for text in removed:
            name = self._resolve("network", text) if collection.path == "Task.Networks" else text
            entries = [entry for entry in entries if not removes(entry, name)]
        new: list[Any] = []
        for parsed in map(collection.parse, added):
            new += parsed if isinstance(parsed, list) else [parsed]
        for entry in new:
            self._insert_id(collection.path, entry)
        if collection.is_map or collection.path == "Container.Env":  # the last value wins
            new = list({key(entry): entry for entry in new}.values())
        replaced = set(map(key, new))
        entries = [entry for entry in entries if key(entry) not in replaced] + new
        if collection.path == "Container.Env" and not self._has_image:
            # A bare name only serves to unset a variable that an image defines.
            entries = [entry for entry in entries if "=" in entry]
        if entries or current:  # an empty parent object would restart the tasks
            if collection.is_map:
                self.set(option, collection.path, dict(entries))
            else:
                self.set(option, collection.path, entries)

    def _insert_id(self, path: str, entry: Any) -> None:
        if path == "Task.Networks":
            entry["Target"] = self._resolve("network", entry["Target"])
        for kind in ("Secret", "Config"):
            if path == f"Container.{kind}s":
                entry[f"{kind}ID"] = self._resolve(kind.lower(), entry[f"{kind}Name"])

    def _set_mode(self) -> None:
        replicas = self._flags["--replicas"]
        concurrent = self._flags["--max-concurrent"]
        if replicas is not None:
            set_replicas(self._spec, replicas)
        if concurrent is not None:
            if "ReplicatedJob" not in self._spec["Mode"]:
                raise click.UsageError("max-concurrent can only be used with replicated-job mode")
            self._spec["Mode"]["ReplicatedJob"]["MaxConcurrent"] = concurrent

    def _set_health_check(self) -> None:
        given = [
            name
            for name, value in self._flags.items()
            if name.startswith("--health-") and value is not None
        ]
        disable = self._flags["--no-healthcheck"]
        path = "Container.Healthcheck"
        if disable and any(self._flags[name] for name in given):
            raise click.UsageError("--no-healthcheck conflicts with --health-* options")
        if disable:
            self.set("--no-healthcheck", path, {"Test": ["NONE"]})
        elif (
            (given or disable is False)
            and self._has_image
            and self._get("", f"{path}.Test") == ["NONE"]
        ):
            self.set("", f"{path}.Test", [])

    def _set_log_options(self) -> None:
        driver = self._flags["--log-driver"]
        options = dict(self._flags["--log-opt"])
        if not (self._has_image or driver or options):
            return
        if driver is not None and driver != self._get("--log-driver", "Task.LogDriver.Name"):
            self.set("--log-driver", "Task.LogDriver", {})  # discard the old driver's options
        if options:
            current = self._get("--log-opt", "Task.LogDriver.Options") or {}
            self.set("--log-opt", "Task.LogDriver.Options", current | options)

    def _set_capabilities(self) -> None:
        """Add and drop capabilities. Adding wins if both options name one, as in Docker."""
        for option, own, opposite in (("--cap-drop", "Drop", "Add"), ("--cap-add", "Add", "Drop")):
            new = [name.upper() for name in self._flags[option]]
            names = {name.removeprefix("CAP_") for name in new}
            if not new:
                continue
            for side, extra in ((own, new), (opposite, [])):
                path = f"Container.Capability{side}"
                current = self._get(option, path) or ()
                kept = [name for name in current if name.removeprefix("CAP_") not in names]
                self.set(option, path, kept + extra)
