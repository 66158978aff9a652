"""Reads dockerd's PID, command line and configuration file, which its API does not expose."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from swarm.docker import sockets
from swarm.errors import HostError

DEFAULT_CONFIG: Final = "/etc/docker/daemon.json"

_CREDENTIALS: Final = struct.Struct("3i")
_SHORT_FLAGS: Final = {
    "host": "-H",
    "pidfile": "-p",
    "bridge": "-b",
    "graph": "-g",
    "storage-driver": "-s",
}


def answering_process(path: Path, timeout: float) -> int:
    """Return the PID of the process that responds on an Engine API socket.

    The socket may have been created by another process, such as systemd.
    """
    with sockets.connect_blocking(path, timeout) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        client.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
        _, messages, _, _ = client.recvmsg(1024, socket.CMSG_SPACE(_CREDENTIALS.size))
    pid = 0
    if messages:
        _level, _type, credentials = messages[0]
        pid, _uid, _gid = _CREDENTIALS.unpack(credentials)
    if pid <= 1:
        raise HostError(f"the process behind {path} is not visible from here")
    return pid


def read_strings(path: Path) -> list[str]:
    """Read the ``cmdline`` or ``environ`` of a process."""
    return [os.fsdecode(word) for word in path.read_bytes().split(b"\0")[:-1]]


def flag_values(argv: Sequence[str], name: str) -> Iterator[str]:
    """Yield each value given as ``--name VALUE`` or ``--name=VALUE``, or with the short flag."""
    short = _SHORT_FLAGS.get(name)
    for word, following in zip(argv, [*argv[1:], ""], strict=False):
        key, has_value, value = word.partition("=")
        if key == f"--{name}":
            yield value if has_value else following
        elif short and word.startswith(short):
            yield word.removeprefix(short).removeprefix("=") or following


def without_flag(argv: Sequence[str], name: str) -> list[str]:
    """Return a command line without the flags that :func:`flag_values` reads."""
    others = []
    words = iter(argv)
    for word in words:
        if word in {f"--{name}", _SHORT_FLAGS.get(name)}:
            next(words, None)
        elif not list(flag_values([word], name)):
            others.append(word)
    return others


def parse_settings(text: str | None) -> dict[str, Any]:
    """Parse the content of ``daemon.json``. Raise HostError unless it is empty or an object."""
    if "\0" in (text or ""):
        raise HostError("Docker's daemon.json has NUL characters, as UTF-16 does: save it as UTF-8")
    problem = "Docker would not start, as its daemon.json is not a JSON object"
    try:
        settings = json.loads((text or "").lstrip("\ufeff").rstrip().encode() or b"{}")
    except ValueError as error:
        raise HostError(f"{problem} ({error})") from None
    if not isinstance(settings, dict):
        raise HostError(problem)
    return settings


def setting(proc: Path, key: str, flag: str = "") -> list[Any]:
    """Return the values of a setting on dockerd's command line, or else in its file.

    ``proc`` is its ``/proc`` directory. ``flag`` is the flag's name, if that differs from ``key``.

    Raises:
        HostError, OSError: its configuration cannot be read.
    """
    if values := list(flag_values(read_strings(proc / "cmdline"), flag or key)):
        return values
    value = file_settings(proc).get(key) or []
    return value if isinstance(value, list) else [value]


def file_settings(proc: Path) -> dict[str, Any]:
    """Return dockerd's ``daemon.json`` as it is now. Raises the errors of :func:`setting`."""
    try:
        return parse_settings(_config_path(proc).read_text(errors="replace"))
    except FileNotFoundError:
        return {}


def default_network_options(proc: Path, driver: str) -> dict[str, str]:
    """Return a driver's ``default-network-opts``. Raises the errors of :func:`setting`."""
    options: dict[str, str] = {}
    for entry in setting(proc, "default-network-opts", "default-network-opt"):
        if isinstance(entry, dict) and isinstance(entry.get(driver), dict):
            options |= entry[driver]
        elif isinstance(entry, str) and entry.startswith(f"{driver}="):
            key, _, value = entry.removeprefix(f"{driver}=").partition("=")
            options[key] = value
    return options


def exec_root(proc: Path) -> str:
    """Return the directory of dockerd's runtime state. Raises the errors of :func:`setting`."""
    return str(next(iter(setting(proc, "exec-root")), "/var/run/docker"))


def launched_at(proc: Path) -> float:
    """Return the time at which dockerd wrote its PID file. Raises the errors of :func:`setting`.

    Unlike the process's start time, it remains comparable with Docker's own timestamps when the
    clock is set.
    """
    name = str(next(iter(setting(proc, "pidfile")), "/run/docker.pid"))
    # Avoid /var/run: it is an absolute symlink, which would resolve outside dockerd's root.
    return _own_path(proc, name.replace("/var/run/", "/run/", 1)).stat().st_mtime


def _config_path(proc: Path) -> Path:
    names = [DEFAULT_CONFIG, *flag_values(read_strings(proc / "cmdline"), "config-file")]
    return _own_path(proc, names[-1])  # The last one wins.


def _own_path(proc: Path, name: str) -> Path:
    return proc / ("root" if name.startswith("/") else "cwd") / name.lstrip("/")


def startup_settings(proc: Path) -> dict[str, Any]:
    """Return the ``daemon.json`` that dockerd started with, given its ``/proc`` directory.

    Raises:
        HostError, OSError: the file cannot be read, or has changed since.
    """
    path = _config_path(proc)
    if not path.exists():
        return {}
    start_ticks = int((proc / "stat").read_text().rpartition(")")[2].split()[19])
    booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    started_at = booted_at + (start_ticks + 1) / os.sysconf("SC_CLK_TCK")
    if path.stat().st_ctime > started_at:
        raise HostError("Docker's configuration file has changed since Docker started")
    return parse_settings(path.read_text(errors="replace"))


def name_servers(proc: Path) -> tuple[str, ...]:
    """Return the DNS servers that dockerd is configured with, given its ``/proc`` directory.

    Raises:
        HostError, OSError: its configuration cannot be read.
    """
    argv = read_strings(proc / "cmdline")
    servers = []
    for value in flag_values(argv, "dns"):
        servers += value.split(",")
    if not servers:
        path = _config_path(proc)
        with contextlib.suppress(FileNotFoundError):
            servers = parse_settings(path.read_text(errors="replace")).get("dns") or []
    try:
        return tuple(str(ip_address(str(server).strip())) for server in servers)
    except (TypeError, ValueError) as error:
        raise HostError("Docker's setting dns must be a list of IP addresses") from error
