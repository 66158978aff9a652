"""Small state files, each replaced atomically: a crash leaves the old or the new content."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, TypeVar

from swarm.errors import HostError, InvalidArgumentError
from swarm.text import pem

MAX_FILE: Final = 16 << 20

T = TypeVar("T")


def replace_file(path: Path, content: bytes, *, durable: bool = False, mode: int = 0o600) -> None:
    """Replace a file.

    Args:
        path: of the file; ``.NAME.new`` beside it is used meanwhile.
        content: of the new file.
        durable: sync file and directory, so that the change survives a power failure.
        mode: of the file; by default only its owner may read it.

    Raises:
        HostError: it cannot be written.
    """
    staged = path.with_name(f".{path.name}.new")
    try:
        fd = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as file:
            os.fchmod(fd, mode)
            file.write(content)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        staged.replace(path)
        if durable:
            sync_directory(path.parent)
    except OSError as error:
        raise HostError(f"cannot write {path}: {error.strerror}") from error


def sync_directory(path: Path) -> None:
    """Make new and renamed files in a directory survive a power failure."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def write_json(path: Path, content: Any, *, durable: bool = False) -> None:
    """Replace a JSON file; see :func:`replace_file`."""
    replace_file(path, json.dumps(content, indent=1).encode() + b"\n", durable=durable)


def read_json(path: Path) -> Any:
    """Read a JSON file; None if it does not exist.

    Raises:
        HostError: it is unreadable, too large or damaged.
    """
    try:
        with path.open("rb") as file:
            text = file.read(MAX_FILE + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise HostError(f"cannot read {path}: {error.strerror}") from error
    if len(text) > MAX_FILE:
        raise HostError(f"{path} is larger than {MAX_FILE} bytes")
    try:
        return json.loads(text)
    except ValueError as error:
        raise HostError(f"{path} is damaged: {error}") from error


def read_texts(directory: Path, names: Iterable[str]) -> tuple[str, ...]:
    """Read PEM files that must all exist.

    Raises:
        HostError: one cannot be read; the text names all that are needed.
    """
    names = tuple(names)
    try:
        return tuple(pem((directory / name).read_bytes(), name).decode() for name in names)
    except (OSError, InvalidArgumentError) as error:
        raise HostError(f"{directory} must contain {', '.join(names)}: {error}") from error


def from_json(kind: type[T], content: Any) -> T:
    """Build a flat dataclass from a JSON object; lists become tuples.

    Raises:
        TypeError: it is not an object, or has missing or unknown keys.
    """
    if not isinstance(content, dict):
        raise TypeError(f"{kind.__name__} is not a JSON object")
    return kind(**{k: tuple(v) if isinstance(v, list) else v for k, v in content.items()})


def memory_dir(run_dir: Path) -> Path:
    """Return the daemon's directory for files that must never reach a disk."""
    return Path("/dev/shm") / str(run_dir).strip("/").replace("/", "-")  # noqa: S108  # root creates it


def private_directory(path: Path) -> Path:
    """Create a directory with mode 0700, or set the mode of an existing one.

    Raises:
        HostError: it cannot be created, or belongs to another user.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = path.stat(follow_symlinks=False)
        if status.st_uid != os.geteuid():
            raise HostError(f"{path} belongs to user {status.st_uid}, not to the user running this")
        if status.st_mode & 0o777 != 0o700:
            path.chmod(0o700)
    except OSError as error:
        raise HostError(f"cannot prepare the directory {path}: {error.strerror}") from error
    return path
