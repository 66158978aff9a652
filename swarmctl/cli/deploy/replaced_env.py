"""Keeps services from reading the ``.env`` that ``--env-file`` replaces.

Compose applies that option only to the variables in its own files, so staging would otherwise get
production's keys.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import shlex
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarmctl.cli.deploy.compose_forms import VARIABLE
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
                    raise InvalidArgumentError(_refusal(selection, f"service {key}", setting, file))


def refuse_includes(
    selection: Selection, replaced: Path, config: Json, config_after: Callable[[str], Json]
) -> None:
    """Raise InvalidArgumentError if an included file takes a variable from ``replaced``.

    Compose prints no includes. But only there does a value depend on such a variable, and yet stay
    the same if the file is named. ``config_after`` returns the project with a further file.
    """
    with tempfile.NamedTemporaryFile("w", prefix="swarm-", suffix=".env") as blanks:
        try:
            names = VARIABLE.findall(replaced.read_text(encoding="utf-8-sig", errors="replace"))
            named = dict(_values(config_after(str(replaced))))
        except (OSError, InvalidArgumentError):  # Then no include has read it either.
            return
        blanks.writelines(f"{name}=\n" for name in names if not name.startswith("COMPOSE_"))
        blanks.flush()
        without = {}
        with contextlib.suppress(InvalidArgumentError):  # It may require one of the variables.
            without = dict(_values(config_after(blanks.name)))
    for place, value in _values(config):
        if value and named.get(place) == value != without.get(place):
            subject = f"service {place[1]}" if place[0] == "services" and without else "the project"
            raise InvalidArgumentError(_refusal(selection, subject, "include", replaced))


def _values(item: Any, place: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield each plain value of a JSON document after the keys that lead to it."""
    if isinstance(item, dict | list):
        for key, part in item.items() if isinstance(item, dict) else enumerate(item):
            yield from _values(part, (*place, key))
    else:
        yield place, item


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


def _refusal(selection: Selection, subject: str, setting: str, file: Path) -> str:
    name = os.path.relpath(file)
    named = selection.named_env_files()
    both = shlex.join(word for path in (name, *named) for word in ("--env-file", path))
    own = f"name {named[-1]} in its {setting} instead, for example by a variable"
    if setting == "volumes":
        own = f"mount {named[-1]} in its place"
    elif setting == "include":
        own = f"set the included file's variables in {named[-1]}"
    return (
        f"{subject} reads {name} through its {setting}, although that file is replaced by"
        f" {named[-1]}: {own}. If it may have the values of {name}, use '{both}'"
    )
