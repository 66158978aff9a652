"""Commands, files and namespaces."""

from __future__ import annotations

import resource
import subprocess
import time
from pathlib import Path
from unittest import mock

from agent.linux import ethtool
from swarm.linux import libc
from swarm.linux.netns import NetnsDirectory, open_netns
from swarm.linux.nftables import Nftables


def sh(command: str) -> str:
    """Run a shell command in this namespace and return its output."""
    done = subprocess.run(
        ["/bin/sh", "-ec", command], capture_output=True, text=True, check=False, timeout=20
    )
    if done.returncode:
        raise RuntimeError(f"{command!r}: {done.stderr}")
    return done.stdout


def read(path: str) -> str:
    """Return the content of a file in this namespace."""
    return Path(path).read_text(encoding="ascii").strip()


def set_checksum_offload(device: str, *, on: bool) -> None:
    ethtool.set_checksum_offload(device, on=on)


def allow_many_files() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def forbid_libnftables(forbidden: bool) -> None:
    """Make this process's nftables transactions fail if they need the library, or allow them."""
    if forbidden:
        mock.patch.object(Nftables, "run", side_effect=AssertionError).start()
    else:
        mock.patch.stopall()


def join(pid: int) -> None:
    """Move this process into the network namespace of another."""
    libc.setns(open_netns(f"/proc/{pid}/ns/net"), libc.CLONE_NEWNET)


def create_namespaces(count: int, directory: str) -> list[str]:
    """Create network namespaces and return their paths."""
    namespaces = NetnsDirectory(Path(directory))
    for number in range(count):
        namespaces.create(str(number))
    return [str(namespaces.path(str(number))) for number in range(count)]


def remove_namespaces(directory: str) -> None:
    """Remove what :func:`create_namespaces` has created."""
    NetnsDirectory(Path(directory)).remove_directory()


# --- programs --------------------------------------------------------------------------------

_started: dict[int, subprocess.Popen[str]] = {}


def start(words: list[str]) -> int:
    """Start a program; return its process id when its output says that it listens."""
    process = subprocess.Popen(words, stdout=subprocess.PIPE, text=True)
    _started[process.pid] = process
    assert process.stdout is not None
    for line in process.stdout:
        if "listening" in line:
            break
    return process.pid


def await_end(pid: int, timeout: float = 5.0) -> None:
    """Wait for a program's end, or kill it."""
    process = _started.pop(pid)
    try:
        process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()


def run_until_success(words: list[str], attempts: int = 5) -> str:
    """Run a program until it succeeds within a minute, and return its output."""
    output = ""
    for attempt in range(attempts):
        try:
            done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
        except subprocess.TimeoutExpired:
            output = "it does not end"
            continue
        if done.returncode == 0:
            return done.stdout
        output = done.stdout[-500:] + done.stderr
        time.sleep(0.1 * attempt)
    raise RuntimeError(f"{words}: {output}")
