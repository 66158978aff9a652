"""Corrects a container's own address in the ``/etc/hosts`` that Docker 28 writes.

It writes the IPv4 address of any IPAM plugin as ``::ffff:10.0.1.3``. Programs look their hostname
up there, and advertise the result to their peers. The driver edits the file from inside calls of
dockerd, which holds the container's lock and has not started its command yet.

Source: moby ``libnetwork/endpoint.go``, ``getEtcHostsAddrs``.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

MAX_BYTES: Final = 1 << 20
"""A larger file is left alone; containers can write to theirs."""

log = structlog.get_logger(component="engines")


def unmap_address(containers: Path, container_id: str, ip: str) -> None:
    """Write an address in its plain form; ``containers`` is Docker's directory of them. Blocks."""
    mapped, plain = f"\n::ffff:{ip}\t".encode(), f"\n{ip}\t".encode()
    own = containers / container_id
    # While dockerd starts the containers of its last run, it does not reveal their ids.
    for path in (own / "hosts",) if own.is_dir() else containers.glob("*/hosts"):
        _edit(path, lambda content: content.replace(mapped, plain))


def remove_address(containers: Path, container_id: str, ip: str) -> None:
    """Remove the line of an address, which Docker would look for in the mapped form. Blocks."""

    def without_line(content: bytes) -> bytes:
        before, match, after = content.rpartition(f"\n{ip}\t".encode())  # --add-host comes first
        return before + b"\n" + after.partition(b"\n")[2] if match else content

    _edit(containers / container_id / "hosts", without_line)


def _edit(path: Path, change: Callable[[bytes], bytes]) -> None:
    """Change a file in place, because it is mounted into its container."""
    try:
        with path.open("r+b") as file:
            old = file.read(MAX_BYTES + 1)
            if len(old) <= MAX_BYTES and (new := change(old)) != old:
                file.seek(0)
                file.write(new.ljust(len(old), b"\n"))  # valid also before it is truncated
                file.truncate(len(new))
    except FileNotFoundError:
        pass  # the user mounts a file of their own
    except OSError as error:
        log.warning("hosts_file.uncorrected", path=str(path), reason=str(error))
