"""Predicts the command line and environment with which dockerd will start next."""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from swarm.docker.process import flag_values, read_strings
from swarm.errors import HostError
from swarm.linux import systemd

_OWN_DROP_IN: Final = "lib/systemd/system/*.d/10-overswarm.conf"
"""The file that our package adds to Docker's unit. It only sets priorities."""

DRIVER_VARIABLE: Final = "DOCKER_DRIVER"
"""The environment variable that overrides ``storage-driver``."""

_ASSIGNMENT: Final = re.compile(
    r"""^[ \t]*(\w+)[ \t]*=[ \t]*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(.*))""", re.MULTILINE
)


class WouldNotStartError(HostError):
    """Docker would not come back with its containers after a restart."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"Docker would not start again with its containers ({reason})")
        self.reason = reason


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """A way to start dockerd.

    Attributes:
        files: the operator's unit and environment files that determine it.
        wrapper: the program through which the unit starts dockerd, if any. The arguments are then
            those of the running process.
    """

    program: Path
    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    directory: Path
    files: tuple[str, ...] = ()
    wrapper: str = ""

    @classmethod
    def of_process(cls, proc: Path) -> Launch:
        return cls(
            program=(proc / "exe").readlink(),
            arguments=tuple(read_strings(proc / "cmdline")[1:]),
            environment=_variables(read_strings(proc / "environ")),
            directory=(proc / "cwd").readlink(),
        )

    def is_like(self, other: Launch) -> bool:
        """Return whether two launches give dockerd the same settings."""
        drivers = {launch.environment.get(DRIVER_VARIABLE, "") for launch in (self, other)}
        return self.arguments == other.arguments and len(drivers) == 1

    def flag(self, name: str) -> str:
        return next(flag_values(self.arguments, name), "")


def next_launch(name: str, running: Launch) -> Launch:
    """Return how a unit would start dockerd, as systemd has loaded it. Raises HostError."""
    properties = ("ExecStart", "Environment", "EnvironmentFiles", "FragmentPath", "DropInPaths")
    (unit,) = systemd.show(name, "LoadState", *properties)
    command = re.search(r"path=(.*?) ; argv\[\]=(.*?) ; ignore_errors=", unit["ExecStart"])
    if unit["LoadState"] != "loaded" or command is None:
        raise WouldNotStartError(f"{name} is {unit['LoadState']}: see 'systemctl status {name}'")
    program = shutil.which(command[1])
    if program is None:
        raise WouldNotStartError(f"{name} runs {command[1]}, which is not a program")
    files = [unit["FragmentPath"], *unit["DropInPaths"].split()]
    files = [path for path in files if path and not Path(path).match(_OWN_DROP_IN)]
    words = _with_quoting(command[2], files)
    variables = _variables(_split(unit["Environment"]))
    for path, is_optional in re.findall(r"(.+) \(ignore_errors=(\w+)\)", unit["EnvironmentFiles"]):
        matches = sorted(Path("/").glob(path.lstrip("/")))
        if not matches and is_optional == "no":
            raise WouldNotStartError(f"{name} needs the file {path}")
        for file in matches:
            variables |= parse_environment(_read(file))
            files.append(str(file))
    launch = replace(running, environment={**running.environment, **variables}, files=tuple(files))
    if not Path(program).resolve().name.startswith("dockerd") or _is_script(program):
        return replace(launch, wrapper=program)
    arguments = tuple(expand(words[1:], variables))
    environment = {**launch.environment, DRIVER_VARIABLE: variables.get(DRIVER_VARIABLE, "")}
    return replace(
        launch, program=Path(program).resolve(), arguments=arguments, environment=environment
    )


def parse_environment(text: str) -> dict[str, str]:
    """Parse an ``EnvironmentFile``."""
    variables = {}
    for name, double_quoted, single_quoted, bare in _ASSIGNMENT.findall(text.replace("\\\n", "")):
        variables[name] = single_quoted or re.sub(
            r'\\(["\\$])', r"\1", double_quoted or bare.strip()
        )
    return variables


def expand(words: Sequence[str], variables: Mapping[str, str]) -> Iterator[str]:
    """Substitute variables as systemd does: ``$NAME`` is split into words, ``${NAME}`` is not.

    ``$$`` stands for a dollar sign.
    """

    def substitute(match: re.Match[str]) -> str:
        return variables.get(match[1], "") if match[1] else "$"

    for word in words:
        if re.fullmatch(r"\$\w+", word):
            yield from _split(variables.get(word[1:], ""))
        else:
            yield re.sub(r"\$\$|\$\{(\w+)\}", substitute, word)


def _with_quoting(shown: str, files: Sequence[str]) -> list[str]:
    """Split a command, which systemd shows without quotes, as it is written in the unit's files."""
    for path in reversed(files):
        text = _read(Path(path)).replace("\\\n", " ")
        for line in re.findall(r"(?m)^\s*ExecStart *= *[-+!:]*(.+)", text):
            words = _split(line.replace("%%", "%"))
            if " ".join(words) == shown:
                return words
    return shown.split()


def _split(text: str) -> list[str]:
    with contextlib.suppress(ValueError):
        return shlex.split(text)
    return text.split()


def _variables(entries: Sequence[str]) -> dict[str, str]:
    pairs = (entry.partition("=") for entry in entries)
    return {name: value for name, _, value in pairs}


def _is_script(program: str) -> bool:
    with Path(program).open("rb") as file:
        return file.read(2) == b"#!"


def _read(path: Path) -> str:
    with contextlib.suppress(FileNotFoundError):  # systemd has not been reloaded since
        return path.read_text(errors="replace")
    return ""
