"""Runs Docker Compose, which resolves a project's files and builds its images."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarm.docker.convert import Json
from swarm.errors import HostError, InvalidArgumentError
from swarmctl.cli.docker_command import docker_environment
from swarmctl.deploy.container import seccomp_file
from swarmctl.deploy.files import KINDS, MAX_BYTES
from swarmctl.deploy.model import FileName, Project

MIN_VERSION: Final = (2, 24)
"""Oldest supported version of Compose."""

_DEFAULT_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The options that select a project, which have the same meaning as in Compose."""

    files: Sequence[str] = ()
    project_name: str | None = None
    project_directory: str | None = None
    profiles: Sequence[str] = ()
    env_files: Sequence[str] = ()

    def arguments(self) -> list[str]:
        words = [f"--file={file}" for file in self.files]
        words += [f"--profile={profile}" for profile in self.profiles]
        words += [f"--env-file={file}" for file in self.env_files]
        if self.project_name:
            words.append(f"--project-name={self.project_name}")
        if self.project_directory:
            words.append(f"--project-directory={self.project_directory}")
        return words

    def directory(self) -> str:
        """Return the project's directory, which Compose does not print."""
        current = Path.cwd()
        logical = Path(os.environ.get("PWD", current))
        if logical.is_absolute() and logical.resolve() == current:
            current = logical  # Compose keeps the symbolic links in this path
        if self.project_directory:
            return os.path.normpath(current / self.project_directory)
        files = self.files or os.environ.get("COMPOSE_FILE", "").split(os.pathsep)
        if files[0]:
            return os.path.normpath((current / files[0]).parent)
        for directory in (current, *current.parents):
            if any((directory / name).exists() for name in _DEFAULT_FILES):
                return str(directory)
        return str(current)


class Compose:
    """The Compose program, set up for one project and for the Docker API at ``address``.

    Raises:
        HostError: no supported version of Compose is installed.
    """

    def __init__(self, selection: Selection, address: str) -> None:
        self._selection = selection
        self._environment = docker_environment() | {"DOCKER_HOST": address}
        self._program = self._find()
        self._stdin = sys.stdin.buffer.read() if "-" in selection.files else b""

    def read(self) -> Project:
        """Resolve the project, and read its secrets and configs into memory."""
        config = self._config(self._selection.arguments(), self._stdin)
        directory = self._selection.directory()
        contents = {}
        for service in (config.get("services") or {}).values():
            for path in filter(None, map(seccomp_file, service.get("security_opt", ()))):
                contents[FileName("seccomp", path)] = _read_file(Path(directory, path))
        for kind in KINDS:
            for key, definition in config.get(f"{kind}s", {}).items():
                if not definition.get("external"):
                    contents[FileName(kind, key)] = self._content(definition)
        return Project(config, directory, contents)

    def build(self, keys: Sequence[str], *, pull: bool) -> None:
        """Build the images of some services, with Compose's output on stderr."""
        options = ["--pull"] if pull else []
        if self._run("build", *options, "--", *keys):
            raise HostError("the build failed, so nothing was deployed: see Compose's output above")

    def pull(self, key: str) -> None:
        """Try to pull a service's image to this node. Compose reports a failure on stderr."""
        self._run("pull", "--policy=always", "--", key)

    def _run(self, *words: str) -> int:
        done = subprocess.run(
            [*self._program, *self._selection.arguments(), *words],
            env=self._environment,
            input=self._stdin,
            stdout=sys.stderr,
            check=False,
        )
        return done.returncode

    def _find(self) -> list[str]:
        too_old = ""
        for program in (["docker", "compose"], ["docker-compose"]):
            if shutil.which(program[0]) is None:
                continue
            command = [*program, "version", "--short"]
            done = subprocess.run(
                command, env=self._environment, capture_output=True, text=True, check=False
            )
            version = re.match(r"v?(\d+)\.(\d+)", done.stdout)
            if done.returncode:
                continue
            # Some distributions build Compose without a version number.
            if version is None or (int(version[1]), int(version[2])) >= MIN_VERSION:
                return program
            too_old = f", but this host has {version[0]}"
        major, minor = MIN_VERSION
        raise HostError(
            f"swarm deploy needs Docker Compose {major}.{minor} or newer{too_old}: install it as"
            " described at https://docs.docker.com/compose/install/linux/"
        )

    def _config(self, arguments: Sequence[str], stdin: bytes) -> Json:
        done = subprocess.run(
            [*self._program, *arguments, "config", "--format=json"],
            env=self._environment,
            input=stdin,
            stdout=subprocess.PIPE,
            check=False,
        )
        if done.returncode:
            raise InvalidArgumentError("Compose cannot read the project: see its message above")
        # Compose doubles every dollar sign, so that its output is a valid Compose file.
        config: Json = json.loads(done.stdout.replace(b"$$", b"$"))
        return config

    def _content(self, definition: Json) -> bytes:
        if "file" in definition:
            return _read_file(Path(definition["file"]))
        if "environment" in definition and "content" not in definition:
            return self._variable(definition["environment"]).encode()
        return str(definition.get("content", "")).encode()

    def _variable(self, name: str) -> str:
        """Return a variable of the project's environment, which includes its ``.env`` file.

        Compose interpolates a small document, because ``config --environment`` is ambiguous for
        values with several lines.
        """
        selection = Selection(
            files=["-"],
            project_name="variables",
            project_directory=self._selection.directory(),
            env_files=self._selection.env_files,
        )
        service = {"image": "unused", "environment": {"VALUE": "${" + name + ":-}"}}
        document = json.dumps({"services": {"probe": service}})
        config = self._config(selection.arguments(), document.encode())
        value: str = config["services"]["probe"]["environment"]["VALUE"]
        if not value:
            raise InvalidArgumentError(f"a secret or config needs the variable {name}: set it")
        return value


def _read_file(path: Path) -> bytes:
    """Read a file, up to a length that shows whether it is too large for the managers."""
    try:
        with path.open("rb") as file:
            return file.read(max(MAX_BYTES.values()))
    except OSError as error:
        raise InvalidArgumentError(
            f"cannot read the file {path}, which the project needs: {error.strerror}"
        ) from error
