"""Decides what a project's relative paths mean if its files are not those of the server.

A small path that is only read travels with the release. Every other one is a path on the server,
which starts from the project's directory there. "Here" is the machine that has the Compose file.
"""

from __future__ import annotations

import copy
import posixpath
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from swarm.docker.convert import Json
from swarm.docker.file_archive import Entry
from swarm.docker.replica_volumes import normal_target
from swarmctl.deploy.carried_files import Archive, archive_of, carried_secret, carry
from swarmctl.deploy.host_ties import host_path, host_paths
from swarmctl.deploy.model import ClusterState, FileName, Project, Report, Stack
from swarmctl.deploy.server_directory import (
    base_of,
    compose_directory,
    known_directory,
    label_services,
    record_name,
)
from swarmctl.deploy.specs import mounts_of
from swarmctl.deploy.trees import Found, Presence, Tree
from swarmctl.text import listed

OPTION: Final = "--server-directory"

Survey = Callable[[Mapping[str, Sequence[Entry] | None]], Mapping[str, Found]]
"""Looks at some paths on the server, and compares each with the given entries, if there are any."""


class Use(NamedTuple):
    """A mount of a relative path.

    Attributes:
        name: the path, in a form that is the same on every machine: ``./a``, ``../a`` or ``~/a``.
        key: the service, which may belong to an inactive profile.
        position: the index in the service's ``volumes``.
        is_read_only: whether the service only reads it.
    """

    name: str
    key: str
    position: int
    is_read_only: bool


class Places(NamedTuple):
    """Where a deployment runs.

    Attributes:
        is_remote: whether the command runs on another machine than the server.
        home: the user's home directory on the server.
        named: the absolute directory that the user has named on the server, if any.
    """

    is_remote: bool
    home: str
    named: str = ""


@dataclass(slots=True)
class Sources:
    """What has been decided about a project's relative paths.

    Attributes:
        project: the project with the server's directory and paths. Those that travel stay relative.
        must_record: whether later deployments need that directory.
        archives: the secrets of the paths that travel, by their relative names.
        notes: lines for the plan, by the service's key.
        report: the warnings and errors.
    """

    project: Project
    must_record: bool = False
    archives: dict[str, Archive] = field(default_factory=dict, repr=False)
    notes: dict[str, list[str]] = field(default_factory=dict)
    report: Report = field(default_factory=Report)

    def apply(self, stack: Stack, cluster: ClusterState) -> None:
        """Complete a stack that was translated from :attr:`project`."""
        carry(self.project, stack, cluster, self.archives)
        label_services(stack, self.project.directory)
        for service in stack.services.values():
            service.notes.extend(self.notes.get(service.key, ()))
        stack.report.warnings.extend(self.report.warnings)
        stack.report.errors.extend(self.report.errors)


@dataclass(slots=True)
class _Path:
    """A relative path that active services mount.

    Attributes:
        mounted: the server's paths that deployed services have in its place.
        was_carried: whether a deployed service has files from its release in that place.
        sent_at: when those were first sent, in the server's seconds since the epoch.
        on_server: its meaning on the server; empty without a directory there.
        earlier: its meaning there before this deployment.
        obstacle: why it does not travel; empty if it does.
        remarks: what the plan also says about it if it stays on the server.
    """

    name: str
    uses: list[Use]
    tree: Tree = field(default_factory=Tree)
    mounted: set[str] = field(default_factory=set)
    was_carried: bool = False
    sent_at: float = 0.0
    on_server: str = ""
    earlier: str = ""
    is_written: bool = False
    obstacle: str = ""
    remarks: list[str] = field(default_factory=list)


class Resolver:
    """Gives each relative path of a project its meaning. Call :meth:`resolve` once."""

    def __init__(
        self, project: Project, uses: Sequence[Use], cluster: ClusterState, places: Places
    ) -> None:
        self._project = replace(project, config=copy.deepcopy(project.config))
        self._uses = uses
        self._cluster = cluster
        self._places = places
        self._report = Report()
        self._paths: dict[str, _Path] = {}
        for use in uses:
            if use.key in project.services:
                self._add(use)
        mounted = [(path.name, source) for path in self._paths.values() for source in path.mounted]
        self._known = known_directory(project.name, cluster, mounted)
        own = "" if places.is_remote else project.directory
        self._directory = places.named or self._known or own
        self._is_in_place = self._directory == own != ""

    def resolve(self, read: Callable[[str, bool], Tree], survey: Survey) -> Sources:
        """``read`` returns what is here, given a relative path and whether its files are needed."""
        paths = list(self._paths.values())
        for path in paths:
            self._locate(path)
        writers = list(self._written_on_server())
        for path in paths:
            path.is_written = self._is_written(path, writers)
            path.obstacle = self._obstacle(path)
            path.tree = read(path.name, not path.obstacle)
            path.obstacle = path.obstacle or path.tree.obstacle
        absolute = [
            source for name, source in self._absolute_paths() if read(name, False).has_content
        ]
        questions = dict.fromkeys(absolute) | self._questions()
        found = survey(questions) if questions else {}
        for source in absolute:
            self._check_absolute(source, found[source])
        sources = Sources(replace(self._project, directory=self._directory), report=self._report)
        sources.must_record = bool(self._directory and (paths or self._places.named))
        for path in paths:
            if not path.obstacle and path.earlier:
                check = self._check_renewed if path.was_carried else self._check_hidden
                check(path, found[path.earlier])
            if not path.obstacle:
                self._send(path, sources)
            elif path.on_server:
                self._check_source(path, found)
                self._keep_on_server(path, sources)
        self._require_directory(found)
        return sources

    def _add(self, use: Use) -> None:
        path = self._paths.setdefault(use.name, _Path(use.name, []))
        path.uses.append(use)
        deployed = self._cluster.services.get(self._project.service_name(use.key))
        if deployed is None:
            return
        target = normal_target(self._entry(use)["target"])
        if name := carried_secret(deployed.spec, target):
            path.was_carried = True
            path.sent_at = max(path.sent_at, self._created_at(FileName("secret", name)))
        for mount in mounts_of(deployed.spec):
            if mount.target == target and (source := host_path(mount)):
                path.mounted.add(source)

    def _created_at(self, file: FileName) -> float:
        stored = self._cluster.files.get(file)
        return stored.meta.created_at.ToNanoseconds() / 1e9 if stored else 0.0

    def _entry(self, use: Use) -> Json:
        entry: Json = self._project.services[use.key]["volumes"][use.position]
        return entry

    def _absolute_paths(self) -> Iterator[tuple[str, str]]:
        """Yield the relative name and the source of new absolute mounts in the directory here."""
        own = PurePosixPath(self._project.directory)
        if not self._places.is_remote or str(own) in {self._directory, "/"}:
            return
        relative = {(use.key, use.position) for use in self._uses}
        deployed = self._cluster.services.values()
        mounted = {source for service in deployed for source in host_paths(service.spec)}
        for key, service in self._project.services.items():
            for position, entry in enumerate(service.get("volumes", ())):
                if entry["type"] != "bind" or (key, position) in relative:
                    continue
                source = PurePosixPath(entry["source"])
                if source.is_relative_to(own) and entry["source"] not in mounted:
                    yield f"./{source.relative_to(own)}", entry["source"]

    def _check_absolute(self, source: str, found: Found) -> None:
        if found.presence is Presence.MISSING:
            self._report.about(source).refuse(
                "it is absolute, so it is the server's path, which does not exist: for the"
                " project's files, begin it with ./"
            )

    def _locate(self, path: _Path) -> None:
        mounted = min((source for source in path.mounted if base_of(source, path.name)), default="")
        if path.name.startswith("~"):  # Another login must not lead to other data.
            path.on_server = mounted or _join(self._places.home, "." + path.name[1:])
            path.earlier = mounted
        else:
            path.on_server = _join(self._directory, path.name)
            path.earlier = mounted or _join(self._known, path.name) or path.on_server

    def _written_on_server(self) -> Iterator[str]:
        """Yield the server's paths that are mounted writable, by this project or by others."""
        for service in self._project.services.values():
            for entry in service.get("volumes", ()):
                if entry["type"] == "bind" and not entry.get("read_only"):
                    yield entry["source"]
        own = set(map(self._project.service_name, self._project.services))
        for name, deployed in self._cluster.services.items():
            if name not in own:
                yield from host_paths(deployed.spec, only_writable=True)
        for container in self._cluster.containers:
            yield from filter(None, container.written)

    def _is_written(self, path: _Path, writers: Sequence[str]) -> bool:
        for use in self._uses:
            if not use.is_read_only and _overlap(self._here(use.name), self._here(path.name)):
                return True
        if not path.on_server:
            return False
        # A backup tool that mounts the whole host does not make every file data.
        above = PurePosixPath(self._directory or self._places.home).parents
        return any(_overlap(path.on_server, w) for w in writers if PurePosixPath(w) not in above)

    def _here(self, name: str) -> str:
        return name if name.startswith("~") else _join(self._project.directory, name)

    def _obstacle(self, path: _Path) -> str:
        entries = list(map(self._entry, path.uses))
        if path.is_written:
            return "it is mounted writable"
        if any(entry["type"] != "bind" for entry in entries):
            return "it is the device of a volume"
        if any(entry.get("bind", {}).get("propagation") for entry in entries):
            return "it has a mount propagation"
        if self._is_in_place and not path.was_carried:
            return "the project is deployed from there"
        return ""

    def _questions(self) -> dict[str, Sequence[Entry] | None]:
        questions: dict[str, Sequence[Entry] | None] = {}
        for path in self._paths.values():
            if path.obstacle or not path.was_carried:
                for place in filter(None, (path.on_server, path.earlier, self._directory)):
                    questions.setdefault(place, None)
            if not path.obstacle and path.earlier:
                questions[path.earlier] = path.tree.entries
        return questions

    def _check_hidden(self, path: _Path, found: Found) -> None:
        """Keep files that begin to travel from hiding those that only the server has."""
        report = self._report.about(path.name)
        if found.presence is Presence.UNKNOWN and (path.mounted or found.has_content):
            report.refuse(
                f"it would replace {path.earlier} on the server, which your login may not read:"
                " deploy once as a user who may. To keep the server's files, mount that path"
            )
        elif found.extra and found.differs:
            report.refuse(
                f"it would hide {found.extra}, which only the server has: copy that here or remove"
                f" it there. To keep the server's files, mount {path.earlier} instead"
            )
        elif found.extra:
            path.obstacle = f"only the server has {found.extra}"
        elif found.difference:
            # A copy that is not mounted, and predates the first deployment over SSH, is outdated.
            cutoff = 0 if path.mounted else self._created_at(record_name(self._project.name))
            if found.difference.changed_at >= cutoff:
                _refuse_replacing(report, path, f"{found.difference.path} on the server differs")

    def _check_renewed(self, path: _Path, found: Found) -> None:
        """Keep files that travel from outdating a change on the server, such as a renewal."""
        if found.difference and 0 < path.sent_at < found.difference.changed_at:
            problem = f"{found.difference.path} has changed on the server since it was sent"
            _refuse_replacing(self._report.about(path.name), path, problem)

    def _send(self, path: _Path, sources: Sources) -> None:
        tree = path.tree
        sources.archives[path.name] = archive_of(self._project, self._cluster.id, path.name, tree)
        note = f"{path.name} travels with the release"
        if tree.left_out:
            note += f", without {listed(tree.left_out)}"
        for use in path.uses:
            entry = self._entry(use)
            entry["source"] = path.name
            entry.pop("bind", None)
            sources.notes.setdefault(use.key, []).append(note)

    def _keep_on_server(self, path: _Path, sources: Sources) -> None:
        for use in path.uses:
            entry = self._entry(use)
            if entry["type"] == "bind":
                entry["source"] = path.on_server
            else:
                volume = self._project.config["volumes"][entry["source"]]
                volume["driver_opts"]["device"] = path.on_server
            note = f"{path.name} is {path.on_server} on the server: {path.obstacle}"
            sources.notes.setdefault(use.key, []).append("; ".join((note, *path.remarks)))

    def _check_source(self, path: _Path, found: Mapping[str, Found]) -> None:
        """Keep a path on the server from being an empty directory in place of somebody's files."""
        report = self._report.about(path.name)
        now = found[path.on_server]
        moves = path.earlier not in {"", path.on_server} and not path.was_carried
        if moves and not self._may_move(path, found[path.earlier], now):
            return
        where = f"{path.on_server} on the server"
        if self._is_in_place and not path.was_carried:
            return  # As for any project that is deployed on its manager.
        if now.presence is Presence.MISSING:
            self._check_missing(path)
        elif now.presence is Presence.UNKNOWN:
            if path.on_server not in path.mounted and path.tree.has_content:
                report.refuse(_unseen(path))
        elif now.is_directory and path.tree.is_file:
            report.refuse(f"it is a file, but {where} is a directory: replace that with the file")
        elif path.was_carried and not now.has_content and not path.is_written:
            report.refuse(f"it no longer travels, because {path.obstacle}, and {where} is empty")
        elif path.was_carried and path.tree.obstacle and not self._is_in_place:
            report.refuse(
                f"it no longer travels, because {path.obstacle}, and the server's copy may be out"
                f" of date: build it into the image, or copy it there and mount {path.on_server}"
            )
        elif path.tree.has_content and not now.has_content and not path.mounted:
            if path.tree.obstacle and not path.is_written:
                report.refuse(f"{where} is empty, and yours {_not_sent(path)}")
            path.remarks.append("it is empty there")
        elif path.was_carried or (path.tree.obstacle and path.tree.has_content):
            report.warn(
                f"{where} is mounted instead, because {path.obstacle}: copy your changes there"
            )

    def _may_move(self, path: _Path, old: Found, new: Found) -> bool:
        if not old.has_content and old.presence is not Presence.UNKNOWN:
            return True
        report = self._report.about(path.name)
        if new.has_content:
            path.remarks.append(f"{path.earlier} is left behind")
            return True
        if new.presence is Presence.UNKNOWN:
            report.refuse(_unseen(path))
            return False
        report.refuse(
            f"its data on the server is in {path.earlier}, and {path.on_server} has none: stop the"
            f" project and move the data, or name the present directory with {OPTION}"
        )
        return False

    def _check_missing(self, path: _Path) -> None:
        report = self._report.about(path.name)
        problem = f"{path.on_server} does not exist on the server"
        create = f"run 'mkdir -p {shlex.quote(path.on_server)}' there"
        entries = list(map(self._entry, path.uses))
        is_created = all(entry.get("bind", {}).get("create_host_path") for entry in entries)
        if path.tree.has_content:
            is_needed = path.tree.is_file or (path.tree.obstacle and not path.is_written)
            empty = "" if is_needed else f". To start empty, {create}"
            report.refuse(f"{problem}, and {_not_sent(path)}{empty}")
        elif is_created and (path.is_written or path.tree.exists) and not path.was_carried:
            path.remarks.append("it starts as an empty directory")
        else:
            report.refuse(f"{problem}, and it has no content here: add the files, or {create}")

    def _require_directory(self, found: Mapping[str, Found]) -> None:
        paths = [path for path in self._paths.values() if not path.name.startswith("~")]
        staying = [path for path in paths if path.obstacle]
        if not staying or self._places.named:
            return
        if self._directory:
            if found[self._directory].presence is Presence.MISSING:
                self._report.refuse(
                    f"the project's directory {self._directory} no longer exists on the server:"
                    f" name the present one with {OPTION}"
                )
            return
        directory = compose_directory(self._project.name, self._cluster)
        example = shlex.quote(directory or f"/srv/{self._project.name}")
        for path in staying:
            advice = f"name one once, with '{OPTION} {example}'"
            if path.is_written and path.tree.has_content:
                advice += ", or add :ro if the service only reads it"
            if path.is_written:
                advice += ". If the project has run there before, name the directory with its data"
            elif not path.tree.exists:
                advice = f"check its spelling, or {advice}"
            self._report.about(path.name).refuse(
                f"{path.obstacle}, so it must be on the server, where the project has no directory"
                f" yet: {advice}"
            )


def _refuse_replacing(report: Report, path: _Path, problem: str) -> None:
    report.refuse(
        f"{problem}, and may be newer than yours: copy the right one over the other. If it changes"
        f" there, as a renewed certificate does, mount {path.earlier} instead"
    )


def _unseen(path: _Path) -> str:
    return (
        f"your login may not look at {path.on_server} on the server, which may lack its files:"
        " deploy once as a user who may, or mount that absolute path"
    )


def _not_sent(path: _Path) -> str:
    other = "add :ro if the service only reads it" if path.is_written else "build it into the image"
    return f"is not sent because {path.obstacle}: copy it there with scp or rsync, or {other}"


def _join(directory: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(directory, name)) if directory else ""


def _overlap(first: str, second: str) -> bool:
    return PurePosixPath(first).is_relative_to(second) or PurePosixPath(second).is_relative_to(
        first
    )
