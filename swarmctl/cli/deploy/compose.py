"""Runs Docker Compose, which resolves a project's files and builds its images."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from swarm.contract import DOCKER_SOCKET, RUN_DIR
from swarm.docker.convert import Json
from swarm.errors import HostError, InvalidArgumentError
from swarm.ssh.address import is_remote
from swarm.util.text import decode
from swarmctl.cli.api import Api
from swarmctl.cli.deploy import compose_forms
from swarmctl.cli.deploy.mount_files import is_own
from swarmctl.cli.deploy.proxies import proxy_variables
from swarmctl.cli.deploy.replaced_env import refuse_includes, refuse_readers
from swarmctl.cli.deploy.selection import Selection
from swarmctl.cli.docker_command import docker_environment
from swarmctl.cli.printing.output import print_warning
from swarmctl.deploy.container import seccomp_file
from swarmctl.deploy.files import KINDS, MAX_BYTES
from swarmctl.deploy.model import FileName, Project
from swarmctl.deploy.trees import Owner
from swarmctl.docker_snap import snap_problem

MIN_VERSION: Final = (2, 24)
"""Oldest supported version of Compose."""

_PROBE: Final = {"image": "unused", "command": "a b", "volumes": ["/a:/a"]}
"""A service whose translation shows how this release of Compose prints a project."""

_UNSET: Final = "overswarm-unset"
_NAME: Final = re.compile(rb'^name: "?([\w-]+)', re.MULTILINE)


class Compose:
    """The Compose program, set up for one project and for the daemon at ``host``.

    Reading the project does not wait for an SSH connection. In the project's files, ``DOCKER_HOST``
    is then what it would be on the manager, and not a temporary socket.

    Raises:
        HostError: no supported version of Compose is installed.
    """

    def __init__(self, selection: Selection, host: str | None) -> None:
        self._selection = selection
        self._host = host
        address = f"unix://{RUN_DIR}/{DOCKER_SOCKET}" if is_remote(host) else Api(host).address
        self._environment = docker_environment() | {"DOCKER_HOST": address}
        self._program = self._find()
        self._prints_yaml = False
        self._stdin = sys.stdin.buffer.read() if "-" in selection.files else b""

    def read(self) -> Project:
        """Resolve the project, and read its secrets and configs into memory."""
        with ThreadPoolExecutor(1) as pool:
            probe = pool.submit(self._resolve, _PROBE, [os.devnull])
            config = self._config(self._selection.arguments(), self._stdin)
        replaced = self._selection.replaced_env_files()
        for replaced_file in replaced:
            refuse_includes(self._selection, replaced_file, config, self._config_after)
        self._complete(config, probe.result())
        directory = self._selection.directory()
        self._refuse_other_encodings(json.dumps(config, ensure_ascii=False))
        if replaced:
            refuse_readers(self._selection, replaced, config, self._service_env_files())
        contents = {}
        modes = {}
        owners = {}
        for service in (config.get("services") or {}).values():
            for path in filter(None, map(seccomp_file, service.get("security_opt", ()))):
                contents[FileName("seccomp", path)], _ = _read_file(Path(directory, path))
        for file in _mounted_files(config):
            definition = config[f"{file.kind}s"][file.name]
            if "file" in definition:
                contents[file], status = _read_file(Path(definition["file"]))
                modes[file] = stat.S_IMODE(status.st_mode)
                if not (is_remote(self._host) and is_own(status)):
                    owners[file] = Owner(status.st_uid, status.st_gid)
            else:
                contents[file] = self._content(definition)
        proxies = proxy_variables(is_remote=is_remote(self._host))
        return Project(config, directory, contents, modes, proxies, owners=owners)

    def outline(self, *, all_profiles: bool = False) -> Json:
        """Return the project's names and structure. That needs no service's ``env_file``."""
        selection = replace(self._selection, profiles=["*"]) if all_profiles else self._selection
        arguments = selection.arguments()
        lenient = ["--no-consistency", "--no-env-resolution"]
        with contextlib.suppress(InvalidArgumentError):
            return self._config(arguments, self._stdin, options=lenient, is_quiet=True)
        # Older releases of Compose lack the second option. This run also prints any error.
        return self._config(arguments, self._stdin, options=lenient[:1])

    def active_services(self) -> list[str]:
        """Return the keys of the services that have no profile, or an active one."""
        words = [*self._selection.arguments(), "config", "--services"]
        return self._output(words, self._stdin).decode().split()

    def has_variable(self, name: str) -> bool:
        """Return whether a variable has a value in the project's environment."""
        return bool(self._variable(name))

    def config(self) -> Json:
        """Return the project as Compose prints it, without reading its secrets and configs."""
        return self._config(self._selection.arguments(), self._stdin)

    def config_through(self, root: str, home: str) -> Json:
        """Return the project as Compose prints it if it gets there through symbolic links.

        ``root`` leads to ``/``, and ``home`` to the home directory. The result has the services of
        all profiles, unless an inactive one is invalid.
        """

        def linked(path: str) -> str:
            return root + path if path.startswith("/") else path

        current = Selection(project_directory=".").directory()
        environment = self._environment | {"PWD": linked(current), "HOME": home}
        if files := environment.get("COMPOSE_FILE"):
            environment["COMPOSE_FILE"] = os.pathsep.join(map(linked, files.split(os.pathsep)))
        selection = replace(
            self._selection,
            files=list(map(linked, self._selection.files)),
            project_directory=linked(self._selection.project_directory or ""),
        )
        with contextlib.suppress(InvalidArgumentError):
            arguments = replace(selection, profiles=["*"]).arguments()
            return self._config(arguments, self._stdin, environment, is_quiet=True)
        return self._config(selection.arguments(), self._stdin, environment)

    def build(self, keys: Sequence[str], *, pull: bool) -> None:
        """Build the images of some services, with Compose's output on stderr."""
        if snap := snap_problem(Api(self._host).address):
            print_warning(str(snap))
        options = ["--pull"] if pull else []
        if self._run("build", *options, "--", *keys):
            raise HostError("the build failed, so nothing was deployed: see Compose's output above")

    def pull(self, key: str) -> None:
        """Try to pull a service's image to this node. Compose reports a failure on stderr."""
        self._run("pull", "--policy=always", "--", key)

    def _run(self, *words: str) -> int:
        done = subprocess.run(
            [*self._program, *self._selection.arguments(), *words],
            env=self._environment | {"DOCKER_HOST": Api(self._host).address},
            input=self._stdin,
            stdout=sys.stderr,
            check=False,
        )
        return done.returncode

    def _find(self) -> list[str]:
        too_old = ""
        for program in (["docker", "compose"], ["docker-compose"]):
            if (path := shutil.which(program[0])) is None:
                continue
            program[0] = path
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

    def _complete(self, config: Json, probe: Json) -> None:
        """Remove the differences between the outputs of Compose's releases."""
        if isinstance(probe["command"], str) or self._prints_yaml:
            compose_forms.complete(config, self.active_services(), self._read_variables)
        # Compose 2 leaves out the value false, and later releases leave out true.
        creates_by_default = "create_host_path" not in probe["volumes"][0].get("bind", {})
        for service in (config.get("services") or {}).values():
            for mount in service.get("volumes", ()):
                if mount.get("bind") is not None:
                    mount["bind"].setdefault("create_host_path", creates_by_default)

    def _config_after(self, env_file: str) -> Json:
        """Return the project with one more file of variables, which the named ones override."""
        env_files = [env_file, *self._selection.named_env_files()]
        arguments = replace(self._selection, env_files=env_files).arguments()
        return self._config(arguments, self._stdin, is_quiet=True)

    def _refuse_other_encodings(self, resolved: str) -> None:
        """Refuse variables that are not UTF-8, if Compose has replaced bytes in its result."""
        if "\N{REPLACEMENT CHARACTER}" not in resolved:
            return
        defaults = [".env", f"{self._selection.directory()}/.env"]
        files = self._selection.named_env_files() or defaults
        for paths in self._service_env_files().values():
            files += paths
        for path in filter(Path.is_file, map(Path, files)):
            decode(_read_file(path)[0], str(path))
        for name, value in self._environment.items():
            decode(os.fsencode(value), f"the variable {name}")

    def _service_env_files(self) -> dict[str, list[str]]:
        """Return the paths in each service's ``env_file``, which Compose normally leaves out."""
        config = partial(self._config, self._selection.arguments(), self._stdin, is_quiet=True)
        with contextlib.suppress(InvalidArgumentError):
            return _env_files(config(options=["--no-env-resolution"]))
        # Older releases of Compose lack that option.
        directory = self._selection.directory()
        found = _env_files(config(options=["--no-interpolate"], is_quiet=False))
        for paths in found.values():
            for index, path in enumerate(paths):
                if "$" in (name := path.removeprefix(f"{directory}/")):
                    paths[index] = str(Path(directory, self._interpolate(name)))
        return found

    def _resolve(
        self, service: Json, env_files: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> Json:
        """Return what Compose makes of a service outside the project."""
        selection = Selection(
            files=["-"],
            project_name="probe",
            project_directory=self._selection.directory(),
            env_files=env_files,
        )
        document = json.dumps({"services": {"probe": service}}).encode()
        resolved: Json = self._config(selection.arguments(), document, environment)["services"][
            "probe"
        ]
        return resolved

    def _config(
        self,
        arguments: Sequence[str],
        stdin: bytes,
        environment: Mapping[str, str] | None = None,
        *,
        options: Sequence[str] = (),
        is_quiet: bool = False,
    ) -> Json:
        words = [*arguments, "config", "--format=json", *options]
        output = self._output(words, stdin, environment, is_quiet=is_quiet)
        if not output.lstrip().startswith(b"{"):
            # Compose 2.25.0 prints JSON only without interpolation.
            self._prints_yaml = True
            name = _NAME.search(output)
            again = Selection(
                files=["-"], project_name=name[1].decode() if name else None
            ).arguments()
            output = self._output([*again, "config", "--no-interpolate", "--format=json"], output)
        try:
            # Compose doubles every dollar sign, so that its output is a valid Compose file.
            config: Json = json.loads(output.replace(b"$$", b"$"))
        except ValueError as error:
            raise HostError("Compose has not printed the project as JSON: upgrade it") from error
        return config

    def _output(
        self,
        words: Sequence[str],
        stdin: bytes,
        environment: Mapping[str, str] | None = None,
        *,
        is_quiet: bool = False,
    ) -> bytes:
        done = subprocess.run(
            [*self._program, *words],
            env=environment or self._environment,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if is_quiet else None,
            check=False,
        )
        if done.returncode:
            raise InvalidArgumentError("Compose cannot read the project: see its message above")
        return done.stdout

    def _content(self, definition: Json) -> bytes:
        if "environment" in definition and "content" not in definition:
            name = definition["environment"]
            if not (value := self._variable(name)):
                raise InvalidArgumentError(f"a secret or config needs the variable {name}: set it")
            self._refuse_other_encodings(value)
            return value.encode()
        return str(definition.get("content", "")).encode()

    def _variable(self, name: str) -> str:
        """Return a variable of the project's environment, which includes its ``.env`` file.

        Compose interpolates a small document, because ``config --environment`` is ambiguous for
        values with several lines.
        """
        return self._interpolate("${" + name + ":-}")

    def _interpolate(self, text: str) -> str:
        service = {"image": "unused", "environment": {"VALUE": text}}
        value: str = self._resolve(service, self._selection.env_files)["environment"]["VALUE"]
        return value

    def _read_variables(self, path: str, names: Collection[str]) -> dict[str, str]:
        """Have Compose read the values of some variables from a service's ``env_file``."""
        default = Path(self._selection.directory(), ".env")
        env_files = self._selection.env_files or ([str(default)] if default.is_file() else [])
        # This process's variables would win. Docker must still find its plugins without HOME.
        environment = {"DOCKER_CONFIG": str(Path.home() / ".docker")}
        environment |= {key: text for key, text in self._environment.items() if key not in names}
        service = {
            "image": "unused",
            "environment": {name: f"${{{name}-{_UNSET}}}" for name in names},
        }
        values = self._resolve(service, [*env_files, path], environment).get("environment", {})
        return {name: value for name, value in values.items() if value != _UNSET}


def _env_files(config: Json) -> dict[str, list[str]]:
    return {
        key: [file if isinstance(file, str) else file["path"] for file in item.get("env_file", ())]
        for key, item in (config.get("services") or {}).items()
    }


def _mounted_files(config: Json) -> list[FileName]:
    """Return the project's own secrets and configs that services use, and not only their builds."""
    files = []
    for service in (config.get("services") or {}).values():
        for kind in KINDS:
            files += [FileName(kind, entry["source"]) for entry in service.get(f"{kind}s", ())]
    return [
        file
        for file in dict.fromkeys(files)
        if not config[f"{file.kind}s"][file.name].get("external")
    ]


def _read_file(path: Path) -> tuple[bytes, os.stat_result]:
    """Return a file's content, as far as it shows whether that is too large, and its status."""
    try:
        with path.open("rb") as file:
            return file.read(max(MAX_BYTES.values())), os.fstat(file.fileno())
    except OSError as error:
        raise InvalidArgumentError(
            f"cannot read the file {path}, which the project needs: {error.strerror}"
        ) from error
