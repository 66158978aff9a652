"""Reads and atomically writes small state files. A crash leaves the old or the new content.

:func:`write_json` and :func:`load` store a typed value as JSON. Keys that a later release has added
are ignored.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import enum
import functools
import json
import os
import types
from collections.abc import Callable, Hashable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from swarm.errors import HostError, InvalidArgumentError
from swarm.util.text import pem

MAX_FILE: Final = 16 << 20

T = TypeVar("T")


def replace_file(path: Path, content: bytes, *, durable: bool = False, mode: int = 0o600) -> None:
    """Atomically replace the content of a file.

    Args:
        path: the destination. The content is first written to ``.NAME.new`` in the same directory.
        content: the new content.
        durable: sync file and directory, so that the change survives a power failure.
        mode: the file's permissions. By default, only the owner has access.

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
        with contextlib.suppress(OSError):
            staged.unlink()
        raise HostError(f"cannot write {path}: {error.strerror}") from error


def sync_directory(path: Path) -> None:
    """Make new and renamed files in a directory survive a power failure."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def write_json(path: Path, value: object, *, durable: bool = False, indent: int | None = 1) -> None:
    """Atomically write a value as JSON. See :func:`from_json` for the supported types."""
    separators = (",", ":") if indent is None else None
    text = json.dumps(value, indent=indent, separators=separators, default=_encode)
    replace_file(path, text.encode() + b"\n", durable=durable)


def load(kind: type[T], path: Path) -> T | None:
    """Load a value of type ``kind`` from a JSON file. Return None if the file does not exist.

    Raises:
        HostError: it is unreadable, too large or damaged.
    """
    content = read_json(path)
    if content is None and not path.exists():
        return None
    try:
        return from_json(kind, content)
    except (TypeError, ValueError, InvalidArgumentError) as error:
        raise HostError(f"{path} is damaged: {error}") from error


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
    """Return the contents of the named PEM files in ``directory``, all of which are required.

    Raises:
        HostError: a file cannot be read. The message lists all required files.
    """
    names = tuple(names)
    try:
        return tuple(pem((directory / name).read_bytes(), name).decode() for name in names)
    except (OSError, InvalidArgumentError) as error:
        raise HostError(f"{directory} must contain {', '.join(names)}: {error}") from error


def from_json(kind: type[T], content: Any) -> T:
    """Convert parsed JSON to an instance of ``kind``, checking the type of every value.

    The supported types are dataclasses, tuples, named tuples, mappings, enums, optional values,
    scalars and base64-encoded bytes.

    Raises:
        TypeError, ValueError: a key is missing, or a value has another type.
    """
    value: T = _decoder(cast(Hashable, kind))(content)
    return value


def _encode(value: Any) -> object:
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, Mapping):
        return dict(value)
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


@functools.cache
def _decoder(kind: Any) -> Callable[[Any], Any]:
    """Build a function that converts parsed JSON to the type ``kind``."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin in {Union, types.UnionType}:
        (inner,) = (_decoder(item) for item in arguments if item is not types.NoneType)
        return lambda value: None if value is None else inner(value)
    if origin in {dict, Mapping}:
        _, value_type = arguments
        inner = _decoder(value_type)
        return lambda value: {key: inner(item) for key, item in _checked(value, dict).items()}
    if origin is tuple and arguments[-1] is ...:
        inner = _decoder(arguments[0])
        return lambda value: tuple(map(inner, _checked(value, list)))
    if origin is tuple or hasattr(kind, "_make"):
        item_types = arguments or get_type_hints(kind).values()
        decoders = [_decoder(item_type) for item_type in item_types]
        make = tuple if origin else kind._make

        def decode_tuple(value: Any) -> Any:
            pairs = zip(decoders, _checked(value, list), strict=True)
            return make(decode(item) for decode, item in pairs)

        return decode_tuple
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        hints = get_type_hints(kind)
        fields = {field.name: _decoder(hints[field.name]) for field in dataclasses.fields(kind)}

        def decode_dataclass(value: Any) -> Any:
            attributes = {}
            for key, item in _checked(value, dict).items():
                if key in fields:
                    attributes[key] = fields[key](item)
            return kind(**attributes)

        return decode_dataclass
    if kind is bytes:
        return lambda value: base64.b64decode(_checked(value, str), validate=True)
    if issubclass(kind, enum.Enum):
        return cast(Callable[[Any], Any], kind)
    if kind is float:
        return lambda value: _checked(value, float, int)
    return lambda value: _checked(value, kind)


def _checked(value: Any, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise TypeError(f"expected {kinds[0].__name__}, found {type(value).__name__}")
    return value


def memory_dir(run_dir: Path) -> Path:
    """Return the daemon's directory for files that must never reach a disk."""
    return run_dir / "secrets"


def public_directory(path: Path) -> None:
    """Create a directory and its parents with mode 0755, whatever the umask. Raises OSError."""
    for directory in (*reversed(path.parents), path):
        if not directory.is_dir():
            directory.mkdir(mode=0o755, exist_ok=True)
            directory.chmod(0o755)


def private_directory(path: Path, *, mode: int = 0o700) -> Path:
    """Create a directory that belongs to this user, or set the mode of an existing one.

    Raises:
        HostError: it cannot be created, or belongs to another user.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = path.stat(follow_symlinks=False)
        if status.st_uid != os.geteuid():
            raise HostError(f"{path} belongs to user {status.st_uid}, not to the current user")
        if status.st_mode & 0o777 != mode:
            path.chmod(mode)
    except OSError as error:
        raise HostError(f"cannot prepare the directory {path}: {error.strerror}") from error
    return path
