"""Builds a container's mounts, and enforces that read-only ones stay read-only."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeAlias

from agent.runtime.confinement import can_filter_devices
from agent.runtime.spec import ContainerSpec, Mount
from swarm.errors import HostError, InvalidArgumentError
from swarm.linux import libc
from swarm.linux.mounts import read_mounts

INIT: Final = "/usr/bin/tini-static"
"""The init program of every container, which forwards signals and reaps orphans."""

NAME_FILES: Final = ("resolv.conf", "hosts", "hostname")
"""The files in ``/etc`` that are generated for each container and stored in its bundle."""

TOP_LEVEL: Final = ("bin", "lib", "lib32", "lib64", "libx32", "sbin")
"""Top-level paths that are directories on some hosts, and links into ``/usr`` on others."""

_SHARED: Final = ("/usr", "/opt")
_ETC: Final = (
    "alternatives", "bash.bashrc", "ethertypes", "group", "inputrc", "ld.so.cache", "ld.so.conf",
    "ld.so.conf.d", "localtime", "mime.types", "nsswitch.conf", "passwd", "profile", "protocols",
    "python3*", "rpc", "services", "terminfo", "timezone",
    # Trusted certificates and TLS settings. The rest of ssl and pki has private keys.
    "ca-certificates", "ssl/ca-bundle.pem", "ssl/cert.pem", "ssl/certs", "ssl/openssl.cnf",
    "crypto-policies", "pki/ca-trust", "pki/java/cacerts", "pki/tls/cert.pem", "pki/tls/certs",
    "pki/tls/openssl.cnf", "pki/tls/openssl.d",
)  # fmt: skip
_RESTRICTIONS: Final = {
    "ro": libc.MS_RDONLY,
    "nosuid": libc.MS_NOSUID,
    "nodev": libc.MS_NODEV,
    "noexec": libc.MS_NOEXEC,
}
"""Mount flags by option name. statvfs(3) uses the same bits.

A remount clears any of them that it does not repeat.
"""

OciMount: TypeAlias = dict[str, Any]


def container_mounts(spec: ContainerSpec, storage: Path, shared: Sequence[str]) -> list[OciMount]:
    """Return the mounts for the OCI configuration.

    Raises:
        InvalidArgumentError: the source of a mount does not exist.
    """
    top_level = (f"/{name}" for name in TOP_LEVEL if not Path("/", name).is_symlink())
    mounts = [
        _mount("/proc", "proc", "noexec", "nodev"),
        _mount("/sys", "sysfs", "noexec", "nodev", "ro"),
        _mount("/dev", "tmpfs", "mode=755", "size=64k"),
        _mount(
            "/dev/pts", "devpts", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"
        ),
        _mount("/dev/shm", "tmpfs", "noexec", "nodev", "mode=1777", "size=64m"),  # noqa: S108  # inside the container
        _mount("/tmp", "tmpfs", "nodev", "mode=1777"),  # noqa: S108  # inside the container
        _bind("/dev/init", INIT, "ro"),
    ]
    host_paths = [path for path in (*_SHARED, *top_level, *shared) if Path(path).exists()]
    host_paths.extend(str(path) for path in public_settings(Path("/etc")))
    mounts.extend(_bind(path, path, "ro") for path in host_paths)
    access = "ro" if spec.read_only else "rw"
    mounts.extend(_bind(f"/etc/{name}", str(storage / name), access) for name in NAME_FILES)
    mounts.extend(_user_mount(mount) for mount in spec.mounts)
    return mounts


def public_settings(etc: Path) -> Iterator[Path]:
    """Yield the files and directories of the host's ``/etc`` that containers may read."""
    for pattern in _ETC:
        for path in etc.glob(pattern):
            if path.exists():
                yield path


def protect_submounts(pid: int, configured: Sequence[OciMount]) -> None:
    """Make everything below the read-only mounts of a created container read-only.

    The runtime's option for this, ``rro``, needs Linux 5.12, and old versions of crun ignore it.
    The container's mounts are private, so it gets none that the host adds later. Without a device
    filter, ``nodev`` is extended in the same way.

    Raises:
        HostError: a mount stays writable.
    """
    try:
        with ThreadPoolExecutor(max_workers=1) as pool:  # the thread never leaves the namespace
            pool.submit(_remount, pid, configured).result()
    except OSError as error:
        raise HostError(f"cannot make the container's mounts read-only: {error}") from error


def _remount(pid: int, configured: Sequence[OciMount]) -> None:
    mounts = read_mounts(pid)
    recursive = {"ro"} if can_filter_devices() else {"ro", "nodev"}
    with Path(f"/proc/{pid}/ns/mnt").open("rb") as namespace:
        libc.unshare(libc.CLONE_FS)
        libc.setns(namespace.fileno(), libc.CLONE_NEWNS)
    # A later mount covers the earlier ones.
    rules = []
    for entry in reversed(configured):
        destination = os.path.realpath(entry["destination"])
        bind_options = entry["options"] if entry["type"] == "bind" else ()
        rules.append((f"{destination}/", recursive.intersection(bind_options)))
    for mount in mounts:
        path = f"{mount.path}/"
        wanted = next((options for top, options in rules if path.startswith(top)), set[str]())
        if wanted <= mount.options:
            continue
        flags = sum(_RESTRICTIONS.get(option, 0) for option in mount.options | wanted)
        try:
            libc.mount("none", str(mount.path), flags=libc.MS_REMOUNT | libc.MS_BIND | flags)
        except OSError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTDIR, errno.EINVAL}:  # covered, or gone
                raise


def _user_mount(mount: Mount) -> OciMount:
    access = "ro" if mount.read_only else "rw"
    if not mount.source:
        size = (f"size={mount.size}",) if mount.size else ()
        mode = f"mode={mount.mode or 0o1777:o}"
        return _mount(mount.target, "tmpfs", "nodev", access, mode, *size)
    if not Path(mount.source).exists():
        raise InvalidArgumentError(f"bind source path does not exist: {mount.source}")
    # As in Docker, a mount without options keeps the restrictions that it has on the host.
    flags = 0 if mount.read_only else os.statvfs(mount.source).f_flag
    inherited = (option for option, flag in _RESTRICTIONS.items() if flags & flag)
    return _bind(mount.target, mount.source, access, *inherited)


def _mount(destination: str, kind: str, *options: str) -> OciMount:
    return {
        "destination": destination,
        "type": kind,
        "source": kind,
        "options": ["nosuid", *options],
    }


def _bind(destination: str, source: str, *options: str) -> OciMount:
    return {
        "destination": destination,
        "type": "bind",
        "source": source,
        "options": ["rbind", "rprivate", "nodev", *options],
    }
