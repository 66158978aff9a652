"""Finds a project's directory and name by Compose's rules, without starting Compose."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarm.errors import NotFoundError

_DEFAULT_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_OVERRIDE_FILES: Final = tuple(name.replace(".y", ".override.y") for name in _DEFAULT_FILES)

_WORD: Final = r"""(?P<quote>["']?)(?P<name>[a-z0-9][a-z0-9_-]*)(?P=quote)(\s+#.*|\s*)"""
_NAME_KEY: Final = re.compile(rf"name: +{_WORD}")
_NAME_VARIABLE: Final = re.compile(rf"COMPOSE_PROJECT_NAME={_WORD}")
_MAY_NAME: Final = re.compile(r"""["']?name["']?\s*:|<<|\?|\{|--- """)
"""Matches the unindented lines of a Compose file that may give the project a name."""
_SELECTING_VARIABLE: Final = re.compile("COMPOSE_(PROJECT_NAME|FILE)")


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

    def has_default_file(self) -> bool:
        """Return whether the project's directory has a file that Compose finds by itself."""
        return any(Path(self.directory(), name).exists() for name in _DEFAULT_FILES)

    def plain_name(self) -> str | None:
        """Return the project's name, or None if only Compose can tell, as when it has variables.

        Raises:
            NotFoundError: nothing selects a project.
        """
        if name := self.project_name or os.environ.get("COMPOSE_PROJECT_NAME"):
            return name
        directory = Path(self.directory())
        is_elsewhere = directory.resolve() != Path.cwd() and Path(".env").exists()
        variables = ("COMPOSE_FILE", "COMPOSE_ENV_FILES", "COMPOSE_DISABLE_ENV_FILE")
        if self.env_files or is_elsewhere or any(map(os.environ.get, variables)):
            return None
        try:
            return self._name_in(directory)
        except (OSError, UnicodeError):
            return None

    def _name_in(self, directory: Path) -> str | None:
        settings = list(filter(_SELECTING_VARIABLE.search, _lines(directory / ".env")))
        if settings:
            return _last_name(_NAME_VARIABLE, settings)
        files = list(map(Path, self.files)) or _default_files(directory)
        if not files or not all(file.is_file() for file in files):
            return None
        keys: list[str] = []
        for file in files:
            lines = _lines(file)
            if _is_indented(lines):
                return None
            keys += filter(_MAY_NAME.match, lines)
        if keys:
            return _last_name(_NAME_KEY, keys)
        return re.sub("[^a-z0-9_-]", "", directory.name.lower()).lstrip("_-") or None


def _default_files(directory: Path) -> list[Path]:
    """Return a directory's Compose file and its override, or nothing if there is a choice."""
    main = [directory / name for name in _DEFAULT_FILES if (directory / name).exists()]
    overrides = [directory / name for name in _OVERRIDE_FILES if (directory / name).exists()]
    if not main:
        raise NotFoundError(
            "there is no Compose file here or above: name the project with -p, or its file with -f"
        )
    return main + overrides if len(main) == 1 and len(overrides) <= 1 else []


def _lines(file: Path) -> list[str]:
    """Return the lines of a file, if it exists, without comments and empty lines."""
    lines = file.read_text(encoding="utf-8-sig").splitlines() if file.exists() else []
    return [line for line in lines if line.strip() and not line.lstrip().startswith("#")]


def _is_indented(lines: Sequence[str]) -> bool:
    """Return whether even the top-level keys of a YAML file are indented."""
    first = next((line for line in lines if line.rstrip() != "---"), "")
    return first.startswith(" ")


def _last_name(pattern: re.Pattern[str], lines: Sequence[str]) -> str | None:
    """Return the name in the last line, or None unless all lines plainly state one."""
    matches = list(map(pattern.fullmatch, lines))
    return matches[-1]["name"] if all(matches) and matches[-1] else None
