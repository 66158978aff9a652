"""Writes secrets and configs to files that containers can mount.

The files are kept in memory below the run directory, and exist only while their task has a
container.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import threading
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from agent.engines.userns import IdMap
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.file_archive import Kind, is_archive, unpack
from swarm.docker.file_targets import FOR_USER, file_path
from swarm.docker.template import TemplateError
from swarm.errors import HostError, InvalidArgumentError, PreconditionError, UnimplementedError
from swarm.linux import libc
from swarm.linux.mounts import is_on_tmpfs
from swarm.util.files import memory_dir, private_directory

if TYPE_CHECKING:  # It loads the HTTP library, which a node without an engine does not need.
    from agent.tasks.file_owners import Reader

MAX_ID: Final = 2**32 - 2
"""The highest valid user or group ID."""

_MOUNTING: Final = threading.Lock()
"""Lock for mounting the tmpfs. A second mount would hide the files in the first."""


class TaskFiles:
    """The secret and config files of one task.

    Args:
        run_dir: the daemon's run directory.
        key: identifies the task on this host.
        read: returns the data of a secret or config; None if managers have not sent it.
    """

    def __init__(self, run_dir: Path, key: str, read: Callable[[str, str], bytes | None]) -> None:
        self._directory = memory_dir(run_dir) / key
        self._read = read

    def write(
        self,
        spec: specs_pb2.ContainerSpec,
        users: IdMap,
        groups: IdMap,
        engine_root: Path = Path("/"),
    ) -> dict[str, Path]:
        """Write a container's secrets and configs, and return their host paths by target path.

        ``users`` and ``groups`` map the files' owners from the container to the host.

        Raises:
            PreconditionError: the managers have not sent a file.
            HostError: there is no directory in memory that the engine can see.
        """
        self._create_directory(engine_root)
        os.chown(self._directory, users.on_host(0), groups.on_host(0))  # that user mounts the files
        host_paths = {}
        for number, (kind, file_id, name, target) in enumerate(_references(spec)):
            try:
                data = self._read(kind, file_id)
            except TemplateError as error:
                raise TemplateError(f"{kind} {name}: {error}") from None
            if data is None:
                raise PreconditionError(f"{kind} {name} is not available on this node")
            path = self._directory / str(number)
            owner = _on_host(users, target.uid, target), _on_host(groups, target.gid, target)
            shutil.rmtree(path, ignore_errors=True)
            path.unlink(missing_ok=True)
            if kind == "secret" and is_archive(target):
                _unpack(name, data, path, owner)
            else:
                _write_file(path, data, owner, target.mode & 0o777)
            host_paths[file_path(kind, target.name)] = path
        return host_paths

    def hand_over(
        self, spec: specs_pb2.ContainerSpec, reader: Reader, users: IdMap, groups: IdMap
    ) -> None:
        """Make ``reader`` the owner of those written files that are meant for it, if need be."""
        uid = users.on_host(reader.uid)
        gids = set(map(groups.on_host, reader.gids))
        try:
            for number, (*_, target) in enumerate(_references(spec)):
                root = self._directory / str(number)
                for path in _tree(root) if target.mode & FOR_USER else ():
                    status = path.lstat()
                    needed = stat.S_IRGRP if status.st_gid in gids else stat.S_IROTH
                    if not status.st_mode & needed:
                        os.chown(path, uid, -1, follow_symlinks=False)
        except OSError as error:
            raise HostError(f"cannot give a secret to its user: {error.strerror}") from error

    def remove(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)

    def _create_directory(self, engine_root: Path) -> None:
        parent = self._directory.parent
        with _MOUNTING:
            private_directory(parent, mode=0o711)  # for the root user of userns-remap
            # Configs may be scripts, and /run is often mounted with noexec.
            if os.statvfs(parent).f_flag & os.ST_NOEXEC or not is_on_tmpfs(parent):
                try:
                    libc.mount_tmpfs(str(parent), "mode=711")
                except OSError as error:
                    raise HostError(f"cannot keep secrets in memory: {error}") from error
        self._directory.mkdir(mode=0o700, exist_ok=True)
        # The engine would mount an empty directory in place of each file.
        seen_by_engine = engine_root / self._directory.resolve().relative_to("/")
        if not seen_by_engine.exists() and engine_root.exists():
            raise HostError(
                f"the container engine cannot see the secrets and configs in {parent}: "
                "restart it, or let the host's mounts propagate to its mount namespace"
            )


def has_files_for_user(spec: specs_pb2.ContainerSpec) -> bool:
    """Return whether :meth:`TaskFiles.hand_over` has anything to do."""
    return any(target.mode & FOR_USER for *_, target in _references(spec))


def remove_others(run_dir: Path, keys: Collection[str]) -> None:
    """Remove the secret and config files of all tasks except those in ``keys``.

    Otherwise, the files would be left behind when a user removes a task's container.
    """
    for directory in memory_dir(run_dir).glob("*"):
        if directory.name not in keys:
            shutil.rmtree(directory, ignore_errors=True)


def _tree(root: Path) -> Iterator[Path]:
    """Yield a path and all below it, without following links."""
    yield root
    for parent, directories, files in os.walk(root):
        yield from (Path(parent, name) for name in (*directories, *files))


def _on_host(ids: IdMap, owner: str, target: specs_pb2.FileTarget) -> int:
    """Map a file's user or group to the host's."""
    inside = _parse_owner(owner)
    if target.mode & FOR_USER:  # The owner is that of its source, which containers may lack.
        with contextlib.suppress(InvalidArgumentError):
            return ids.on_host(inside)
        inside = 0
    return ids.on_host(inside)


def _write_file(path: Path, data: bytes, owner: tuple[int, int], mode: int) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        os.fchown(descriptor, *owner)
        os.fchmod(descriptor, mode)


def _unpack(name: str, archive: bytes, root: Path, owner: tuple[int, int]) -> None:
    """Create the file or directory that the secret ``name`` holds."""
    try:
        for entry in unpack(archive):
            path = root / entry.name
            if entry.kind is Kind.LINK:
                path.symlink_to(os.fsdecode(entry.data))
            elif entry.kind is Kind.DIRECTORY:
                path.mkdir()
                path.chmod(entry.mode)
            else:
                _write_file(path, entry.data, owner, entry.mode)
            os.chown(path, *owner, follow_symlinks=False)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"secret {name}: {error}") from error
    except OSError as error:
        raise HostError(f"cannot unpack the secret {name}: {error.strerror}") from error


def _references(
    spec: specs_pb2.ContainerSpec,
) -> Iterator[tuple[str, str, str, specs_pb2.FileTarget]]:
    """Yield kind, id, name and target of the secrets and configs of a container."""
    for secret in spec.secrets:
        yield "secret", secret.secret_id, secret.secret_name, secret.file
    for config in spec.configs:
        if not config.HasField("file"):
            raise UnimplementedError(f"config {config.config_name} is not a file for the container")
        yield "config", config.config_id, config.config_name, config.file


def _parse_owner(text: str) -> int:
    """Parse a numeric user or group ID. Names are refused, as only the image defines them."""
    if text and not (text.isdecimal() and len(text) <= 20 and int(text) <= MAX_ID):
        raise InvalidArgumentError(
            f"the owner {text!r:.80} of a secret or config is not a number from 0 to {MAX_ID}"
        )
    return int(text or 0)
