"""The options that select a project, and what they tell without starting Compose."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_DEFAULT_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_OVERRIDE_FILES: Final = tuple(name.replace(".y", ".override.y") for name in _DEFAULT_FILES)

_NAME: Final = "[a-z0-9][a-z0-9_-]*"
_PLAIN_FILE: Final = re.compile(
    rf"(name: (?P<name>{_NAME})\n)?((?!name:)[a-z][\w.-]*:( .*)?\n( .*\n)*)+"
)
"""Matches a Compose file whose top-level keys are plain words, and whose name, if any, is first."""
_OTHER_LINE_END: Final = re.compile("[\r\x85\u2028\u2029]")
_SELECTING_VARIABLE: Final = re.compile("COMPOSE_(PROJECT_NAME|FILE|ENV_FILES)")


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
        """Return whether Compose finds a file by itself, in the project's directory or above."""
        start = Path(self.directory())
        directories = (start, *start.parents)
        return any((parent / name).exists() for parent in directories for name in _DEFAULT_FILES)

    def may_set_file_variable(self) -> bool:
        """Return whether a file of variables mentions ``COMPOSE_FILE``, or may do so."""
        if os.environ.get("COMPOSE_ENV_FILES"):
            return True
        files = list(map(Path, self.env_files)) or [Path(self.project_directory or ".", ".env")]
        try:
            return any("COMPOSE_FILE" in _text(file) for file in files)
        except (OSError, UnicodeError):
            return True

    def named_env_files(self) -> list[str]:
        """Return the files of variables that Compose reads instead of ``.env``."""
        from_variable = os.environ.get("COMPOSE_ENV_FILES", "").split(",")
        return list(self.env_files or filter(None, from_variable))

    def replaced_env_files(self) -> list[Path]:
        """Return the ``.env`` files that Compose would read if no other files were named."""
        if not (named := [Path(name) for name in self.named_env_files()]):
            return []
        defaults = dict.fromkeys([Path(self.directory(), ".env"), Path.cwd() / ".env"])
        return [
            default
            for default in defaults
            if default.is_file() and not any(is_same_file(default, file) for file in named)
        ]

    def given_name(self) -> str | None:
        """Return the name in ``-p`` or the process's variables, which no file can override."""
        return self.project_name or os.environ.get("COMPOSE_PROJECT_NAME") or None

    def plain_name(self) -> str | None:
        """Return the project's name in the plainest case, or None if Compose must be asked.

        That is a single file in the current directory, without options or variables that select.
        Commands that change something do not rely on this.
        """
        if name := self.given_name():
            return name
        has_options = self.files or self.project_directory or self.env_files
        files = [path for path in map(Path, (*_DEFAULT_FILES, *_OVERRIDE_FILES)) if path.exists()]
        if has_options or len(files) != 1 or files[0].name in _OVERRIDE_FILES:
            return None
        try:
            variables, text = _text(Path(".env")), _text(files[0])
        except (OSError, UnicodeError):
            return None
        if any(map(_SELECTING_VARIABLE.search, (variables, *os.environ))):
            return None
        lines = [line for line in text.split("\n") if line.strip()[:1] not in {"", "#"}]
        match = _PLAIN_FILE.fullmatch("\n".join([*lines, ""]))
        if match is None or _OTHER_LINE_END.search(text):
            return None
        name = match["name"] or Path(self.directory()).name
        return name if re.fullmatch(_NAME, name) else None


def is_same_file(first: Path, second: Path) -> bool:
    """Return whether two paths lead to one file that exists."""
    try:
        return first.samefile(second)
    except OSError:
        return False


def _text(file: Path) -> str:
    """Return a file's text with its own line ends, or an empty string if it does not exist."""
    return file.read_bytes().decode() if file.exists() else ""
