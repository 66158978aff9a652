"""Gathers what :mod:`swarmctl.deploy.relative_paths` needs, and records the server's directory."""

from __future__ import annotations

import json
import os
import posixpath
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from swarm.docker.convert import Json, to_json
from swarm.docker.file_archive import Entry
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.ssh.session import session_of
from swarmctl.cli.api import Api, path
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.mount_files import digests, read_tree
from swarmctl.cli.host_calls import call_host
from swarmctl.deploy.model import ClusterState, Project, Report
from swarmctl.deploy.relative_paths import OPTION, Places, Resolver, Sources, Use
from swarmctl.deploy.server_directory import (
    record_name,
    record_spec,
    recorded_directory,
    was_deployed_from_elsewhere,
)
from swarmctl.deploy.trees import Difference, Found, Presence, Tree

_TEXT_KEYS: Final = ("command", "entrypoint", "environment", "labels", "working_dir", "deploy")


def find_sources(
    host: str | None, compose: Compose, project: Project, cluster: ClusterState, named: str
) -> Sources:
    """Decide about a project's relative paths. ``named`` is the value of the option, if given."""
    session = session_of(host)
    if not (session or named or was_deployed_from_elsewhere(project.name, cluster)):
        return Sources(project)
    if not named.isprintable() or ":" in named.partition("/")[0]:
        raise InvalidArgumentError(
            f"{OPTION} needs the path of a directory without the host, such as /srv/shop"
        )
    home = session.home if session else str(Path.home())
    if named:
        start = home if session or named.startswith("~") else str(Path.cwd())
        named = posixpath.normpath(posixpath.join(start, _from_home(named)))
    report = Report()
    uses = find_uses(compose, project, report)
    places = Places(is_remote=session is not None, home=home, named=named)
    resolver = Resolver(project, uses, cluster, places)
    sources = resolver.resolve(partial(_read, project.directory), partial(_survey, host))
    sources.report.warnings.extend(report.warnings)
    return sources


def find_uses(compose: Compose, project: Project, report: Report) -> list[Use]:
    """Return the mounts whose paths depend on where the project or the home directory is.

    Compose prints absolute paths only. So it reads the project again through two symbolic links,
    which then show in those paths, whether they come from ``./``, ``~``, ``${PWD}`` or an include.
    """
    places = (project.directory, str(Path.home()))
    if not any(_host_paths(project.config)) and not _with_text(project.config, places):
        return []
    with tempfile.TemporaryDirectory(prefix="swarm-paths-") as links:
        root, home = Path(links, "root"), Path(links, "home")
        root.symlink_to("/")
        home.symlink_to(Path.home())
        config = compose.config_through(str(root), str(home))
    for key in _with_text(config, [links]) & project.services.keys():
        report.warn(
            f"service {key} has this machine's $PWD or $HOME in its settings, so a deployment from"
            " another machine would restart it: use the server's path"
        )
    uses = []
    for key, position, source in _host_paths(config):
        if Path(source).is_relative_to(home):
            name = posixpath.normpath(posixpath.join("~", os.path.relpath(source, home)))
        elif Path(source).is_relative_to(root):
            name = os.path.relpath(source, f"{root}{project.directory}")
            name = name if name.split("/")[0] in {".", ".."} else f"./{name}"
        else:
            continue
        entry = config["services"][key]["volumes"][position]
        uses.append(Use(name, key, position, bool(entry.get("read_only"))))
    return uses


def record_directory(api: Api, sources: Sources, cluster: ClusterState) -> None:
    """Have the swarm remember a project's directory on the server, if it needs one."""
    project = sources.project
    if not sources.must_record or recorded_directory(project.name, cluster) == project.directory:
        return
    target = path("configs", "create")
    if record := cluster.files.get(record_name(project.name)):
        target = path("configs", record.id, "update", version=record.meta.version.index)
    api.call("POST", target, to_json(record_spec(project.name, project.directory)))


def _from_home(name: str) -> str:
    return "." + name[1:] if name.partition("/")[0] == "~" else name


def _host_paths(config: Json) -> Iterator[tuple[str, int, str]]:
    """Yield the service, the position and the source of each mount of a host's path."""
    for key, service in (config.get("services") or {}).items():
        for position, entry in enumerate(service.get("volumes", ())):
            if entry["type"] == "bind":
                yield key, position, entry["source"]
            elif entry["type"] == "volume" and entry.get("source"):
                options = config["volumes"][entry["source"]].get("driver_opts", {})
                if "bind" in options.get("o", "") and "device" in options:
                    yield key, position, options["device"]


def _with_text(config: Json, texts: Sequence[str]) -> set[str]:
    """Return the services that pass one of some texts on to their containers."""
    keys = set()
    for key, service in (config.get("services") or {}).items():
        values = [service.get(name) for name in _TEXT_KEYS]
        values += [entry.get("target") for entry in service.get("volumes", ())]
        if any(text in json.dumps(values, ensure_ascii=False) for text in texts):
            keys.add(key)
    return keys


def _read(directory: str, name: str, with_entries: bool) -> Tree:
    start = Path.home() if name.startswith("~") else Path(directory)
    return read_tree(Path(os.path.normpath(start / _from_home(name))), with_entries=with_entries)


def _survey(host: str | None, paths: Mapping[str, Sequence[Entry] | None]) -> dict[str, Found]:
    question = {name: digests(entries) if entries else None for name, entries in paths.items()}
    found = {}
    for name, fields in call_host(host, "survey_paths", paths=question).items():
        found[name] = Found(**fields | {"presence": Presence(fields["presence"])})
    differing = {name: question[name] for name in found if found[name].differs}
    try:
        latest = call_host(host, "compare_paths", paths=differing) if differing else {}
    except UnimplementedError:  # Compatibility with 0.13: its servers name no file and no time.
        latest = {name: (name, 0) for name in differing}
    for name, fields in latest.items():
        found[name] = replace(found[name], difference=fields and Difference(*fields))
    return found
