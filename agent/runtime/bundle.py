"""Builds a container's OCI bundle: the directory with its root file system and configuration.

A container sees a private root file system with the host's programs (``/usr``, ``/opt``) and
harmless files of ``/etc``, all read-only. Keys, passwords and the state of this daemon are not in
it.

Source: OCI runtime specification, ``config.md``.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from agent.dns.redirect import ADDRESS
from agent.runtime.confinement import (
    DEVICES,
    READONLY_PATHS,
    can_filter_devices,
    capabilities,
    masked_paths,
    seccomp,
)
from agent.runtime.mounts import NAME_FILES, TOP_LEVEL, container_mounts, protect_submounts
from agent.runtime.spec import (
    CommandError,
    ContainerSpec,
    Limits,
    decode_spec,
    encode_spec,
)
from agent.runtime.user import User, find_user
from swarm.contract import CONTAINER_PATH, CPU_PERIOD
from swarm.errors import ConflictError, HostError
from swarm.linux import cgroups, libc
from swarm.util.files import private_directory, read_json, replace_file

NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
STORAGE_SIZE: Final = "20%"
"""Size limit of a container's writable root file system, as a share of the host's memory."""

MAX_ARGUMENT: Final = 128 * 1024
"""The kernel's size limit for one command-line argument, in bytes (``MAX_ARG_STRLEN``)."""

MIN_CPU_QUOTA: Final = 1_000
"""The smallest CPU quota that the kernel accepts, in microseconds."""

_MAX_LINKS: Final = 40
_DIRECTORIES: Final = {
    **dict.fromkeys((".", "etc", "root", "run", "var"), 0o755),
    "var/tmp": 0o1777,
}
_HOSTS: Final = (
    ("127.0.0.1", "localhost"),
    ("::1", "localhost ip6-localhost ip6-loopback"),
    ("fe00::0", "ip6-localnet"),
    ("ff00::0", "ip6-mcastprefix"),
    ("ff02::1", "ip6-allnodes"),
    ("ff02::2", "ip6-allrouters"),
)


@dataclass(frozen=True, slots=True)
class Bundle:
    """The directory that holds one container's configuration, state and root file system."""

    path: Path

    @property
    def _storage(self) -> Path:
        """The tmpfs that holds every part of the bundle that the container can write to."""
        return self.path / "storage"

    def create(self) -> None:
        """Create the bundle directory, with a size-limited tmpfs for the container's files.

        The limit keeps the container from filling ``/run``.

        Raises:
            ConflictError: the directory exists.
            HostError: it cannot be created.
        """
        if self.path.exists():
            raise ConflictError(f"{self.path} already exists")
        private_directory(self.path)
        try:
            self._storage.mkdir()
            libc.mount_tmpfs(str(self._storage), f"mode=700,size={STORAGE_SIZE}")
        except OSError as error:
            self.remove()
            raise HostError(f"cannot create the container's file system: {error}") from error

    def confine(self) -> None:
        """Make a new container's read-only mounts recursively read-only, or raise HostError."""
        pid = int((self.path / "pid").read_text(encoding="ascii"))
        protect_submounts(pid, read_json(self.path / "config.json")["mounts"])
        # Compatibility with 0.13: without this file, it and the upgrade check report the container
        # as unconfined.
        (self.path / "confined").touch()

    def remove(self) -> None:
        with suppress(OSError):  # not mounted
            libc.unmount(str(self._storage), flags=libc.MNT_DETACH)
        shutil.rmtree(self.path, ignore_errors=True)

    def write(self, spec: ContainerSpec, netns: Path, shared: Sequence[str] = ()) -> None:
        """Write the container's root file system, name files and OCI configuration.

        Args:
            spec: the container's settings.
            netns: path of its network namespace.
            shared: further directories of the host that the container sees, read-only.

        Raises:
            InvalidArgumentError: the host does not have the user, or the source of a mount.
        """
        config = _config(spec, self._storage, netns, shared)
        for name, mode in _DIRECTORIES.items():
            private_directory(self._storage / "rootfs" / name, mode=mode)
        for name in NAME_FILES:
            replace_file(self._storage / name, b"", mode=0o644)
        for name in ("rootfs", *NAME_FILES):
            (self.path / name).symlink_to(Path(self._storage.name, name))
        search = f"search {' '.join(spec.dns_search)}\n" if spec.dns_search else ""
        resolver = f"nameserver {ADDRESS}\n{search}options ndots:0\n"
        (self.path / "resolv.conf").write_text(resolver, encoding="utf-8")
        (self.path / "hostname").write_text(f"{spec.effective_hostname}\n", encoding="utf-8")
        self.set_addresses(spec, ())
        for name in TOP_LEVEL:
            if Path("/", name).is_symlink():
                (self.path / "rootfs" / name).symlink_to(Path("/", name).readlink())
        (self.path / "config.json").write_text(json.dumps(config), encoding="utf-8")
        replace_file(self.path / "spec.json", encode_spec(spec).encode())

    def spec(self) -> ContainerSpec:
        """Read the container's spec from the bundle.

        Raises:
            OSError, SwarmError: the file is missing or damaged.
        """
        return decode_spec((self.path / "spec.json").read_text(encoding="utf-8"))

    def set_addresses(self, spec: ContainerSpec, addresses: Iterable[str]) -> None:
        """Put the container's own addresses into its hosts file."""
        own = ((address, spec.effective_hostname) for address in addresses)
        text = "".join(f"{address}\t{names}\n" for address, names in (*_HOSTS, *own))
        # Write in place, because this inode is bind-mounted into the container.
        (self.path / "hosts").write_text(text, encoding="utf-8")

    def check_command(self, argv: Sequence[str], env: Mapping[str, str], cwd: str) -> None:
        """Check that a command can be executed in the container.

        Raises:
            CommandError: it cannot, with the exit code and the text that Docker uses.
        """
        if not self._locate(cwd).is_dir():
            raise CommandError(f'chdir to "{cwd}": no such file or directory', NOT_EXECUTABLE)
        command = argv[0]
        if any(len(word.encode()) >= MAX_ARGUMENT for word in argv):
            raise CommandError(f'exec: "{command}": argument list too long', NOT_EXECUTABLE)
        if "/" in command:
            path = self._locate(str(Path(cwd, command)))
            if not path.exists():
                text = f'exec: "{command}": stat {command}: no such file or directory'
                raise CommandError(text, NOT_FOUND)
            if not _is_program(path):
                raise CommandError(f'exec: "{command}": permission denied', NOT_EXECUTABLE)
            return
        directories = env.get("PATH", CONTAINER_PATH).split(":")
        if not any(
            _is_program(self._locate(f"{directory}/{command}"))
            for directory in directories
            if directory
        ):
            raise CommandError(f'exec: "{command}": executable file not found in $PATH', NOT_FOUND)

    def _locate(self, path: str) -> Path:
        """Return the host path for a path in the container, resolving links as it would."""
        config = json.loads((self.path / "config.json").read_text(encoding="utf-8"))
        binds = [mount for mount in config["mounts"] if mount["type"] == "bind"]
        mounts = [(mount["destination"], mount["source"]) for mount in binds]
        mounts.sort(reverse=True)  # nested mounts come before their parents

        def on_host(inside: str) -> Path:
            for destination, source in mounts:
                if inside == destination or inside.startswith(f"{destination}/"):
                    return Path(source + inside[len(destination) :])
            return (self.path / "rootfs").resolve() / inside.lstrip("/")

        resolved = Path("/")
        remaining = [part for part in path.split("/") if part]
        links = 0
        while remaining:
            resolved = Path(os.path.normpath(resolved / remaining.pop(0)))
            here = on_host(str(resolved))
            if here.is_symlink():
                links += 1
                if links > _MAX_LINKS:
                    break
                target = str(here.readlink())
                remaining = [part for part in target.split("/") if part] + remaining
                resolved = Path("/") if target.startswith("/") else resolved.parent
        return on_host(str(resolved))


def environment(spec: ContainerSpec) -> dict[str, str]:
    """Return the environment of the container's command."""
    home = find_user(spec.user).home
    defaults = {"PATH": CONTAINER_PATH, "HOME": home, "HOSTNAME": spec.effective_hostname}
    if spec.tty:
        defaults["TERM"] = "xterm"
    return defaults | dict(spec.env)


def process_config(
    argv: Sequence[str],
    env: Mapping[str, str],
    cwd: str,
    *,
    user: User,
    tty: bool,
    size: tuple[int, int] = (0, 0),
) -> dict[str, Any]:
    """Return the OCI configuration for a container's main process or an ``exec`` process."""
    # A user other than root gains capabilities only by executing a program that has its own.
    capability_sets = ["bounding"]
    if user.uid == 0:
        capability_sets += ["effective", "permitted"]
    config = {
        "terminal": tty,
        "args": list(argv),
        "cwd": cwd,
        "env": [f"{name}={value}" for name, value in env.items()],
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": list(user.groups)},
        "noNewPrivileges": True,
        "capabilities": dict.fromkeys(capability_sets, capabilities()),
    }
    if all(size):
        rows, columns = size
        config["consoleSize"] = {"height": rows, "width": columns}
    return config


def _is_program(path: Path) -> bool:
    try:
        return path.is_file() and bool(path.stat().st_mode & 0o111)
    except OSError as error:
        if error.errno in {errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG}:
            return False
        raise


def _config(
    spec: ContainerSpec, storage: Path, netns: Path, shared: Sequence[str]
) -> dict[str, Any]:
    return {
        "ociVersion": "1.0.2",
        "hostname": spec.effective_hostname,
        "root": {"path": str(storage / "rootfs"), "readonly": spec.read_only},
        "process": process_config(
            ("/dev/init", "--", *spec.argv),
            environment(spec),
            spec.cwd,
            user=find_user(spec.user),
            tty=spec.tty,
        ),
        "mounts": container_mounts(spec, storage, shared),
        "linux": {
            "namespaces": [
                *({"type": kind} for kind in ("pid", "mount", "uts", "ipc", "cgroup")),
                {"type": "network", "path": str(netns)},
            ],
            "cgroupsPath": f"/overswarm-{spec.id}",
            "resources": _resources(spec.limits),
            "seccomp": seccomp(),
            "maskedPaths": masked_paths(),
            "readonlyPaths": READONLY_PATHS,
        },
    }


def check_controllers(limits: Limits) -> None:
    """Raise HostError if this host cannot enforce a limit, which crun would not explain."""
    wanted = {"memory": limits.memory, "cpu": limits.nano_cpus, "pids": limits.pids}
    if any(wanted.values()):
        for name, problem in cgroups.missing_controllers().items():
            if wanted[name]:
                raise HostError(f"{problem.text}: {problem.remedy}")


def _resources(limits: Limits) -> dict[str, Any]:
    resources: dict[str, Any] = {"devices": DEVICES} if can_filter_devices() else {}
    if limits.memory:
        resources["memory"] = {"limit": limits.memory}
        if _limits_swap():  # allow as much swap as memory, like Docker
            resources["memory"]["swap"] = 2 * limits.memory
    if limits.nano_cpus:
        quota = max(limits.nano_cpus * CPU_PERIOD // 10**9, MIN_CPU_QUOTA)
        resources["cpu"] = {"period": CPU_PERIOD, "quota": quota}
    if limits.pids:
        resources["pids"] = {"limit": limits.pids}
    return resources


def _limits_swap() -> bool:
    """Return whether this kernel can limit the swap space of a group of processes."""
    cgroup = Path("/sys/fs/cgroup")
    return (cgroup / "memory" / "memory.memsw.limit_in_bytes").exists() or any(
        cgroup.glob("*/memory.swap.max")
    )
