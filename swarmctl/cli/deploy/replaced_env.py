"""Keeps services from reading the ``.env`` that ``--env-file`` replaces.

Compose applies that option only to the variables in its own files, so staging would otherwise get
production's keys.
"""

from __future__ import annotations

import os
import posixpath
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarmctl.cli.deploy.selection import Selection, is_same_file
from swarmctl.deploy.files import KINDS


def refuse_readers(
    selection: Selection,
    replaced: Sequence[Path],
    config: Json,
    env_files: Mapping[str, Sequence[str]],
) -> None:
    """Raise InvalidArgumentError if a service reads one of the ``replaced`` files.

    ``env_files`` has the paths in each service's ``env_file``.
    """
    for key, service in (config.get("services") or {}).items():
        inputs = [("env_file", Path(path)) for path in env_files.get(key, ())]
        for setting, path in (*inputs, *_other_inputs(config, service)):
            for file in replaced:
                if is_same_file(path, file):
                    raise InvalidArgumentError(_refusal(selection, key, setting, file))


def _other_inputs(config: Json, service: Json) -> Iterator[tuple[str, Path]]:
    """Yield the files that reach a service's containers or its build, each after its setting."""
    for path in service.get("label_file", ()):
        yield "label_file", Path(path)
    entries = [(f"{kind}s", entry) for kind in KINDS for entry in service.get(f"{kind}s", ())]
    entries += [("secrets", entry) for entry in service.get("build", {}).get("secrets", ())]
    for section, entry in entries:
        if path := config[section][entry["source"]].get("file"):
            yield section, Path(path)
    mounts = service.get("volumes", ())
    targets = {posixpath.normpath(mount["target"]) for mount in mounts}
    for mount in mounts:
        if mount["type"] == "bind":
            yield "volumes", Path(mount["source"])
            # Many frameworks load the .env of their directory, unless another mount hides it.
            if posixpath.normpath(f"{mount['target']}/.env") not in targets:
                yield "volumes", Path(mount["source"], ".env")


def _refusal(selection: Selection, key: str, setting: str, file: Path) -> str:
    name = os.path.relpath(file)
    named = selection.named_env_files()
    both = shlex.join(word for path in (name, *named) for word in ("--env-file", path))
    own = f"name {named[-1]} in its {setting} instead, for example by a variable"
    if setting == "volumes":
        own = f"mount {named[-1]} in its place"
    return (
        f"service {key} reads {name} through its {setting}, although that file is replaced by"
        f" {named[-1]}: {own}. If it may have the values of {name}, use '{both}'"
    )
