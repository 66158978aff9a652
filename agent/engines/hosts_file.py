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
"""Maximum size of a hosts file that is edited. Containers can make theirs arbitrarily large."""

log = structlog.get_logger(component="engines")


def unmap_address(containers: Path, container_id: str, ip: str) -> None:
    """Replace an IPv4-mapped address in a container's hosts file with plain IPv4.

    ``containers`` is Docker's directory of containers. This call blocks.
    """
    mapped = f"\n::ffff:{ip}\t".encode()
    plain = f"\n{ip}\t".encode()
    own = containers / container_id
    # The container ID is unknown while dockerd restores containers at startup.
    paths = [own / "hosts"] if own.is_dir() else containers.glob("*/hosts")
    for path in paths:
        _edit(path, lambda content: content.replace(mapped, plain))


def remove_address(containers: Path, container_id: str, ip: str) -> None:
    """Remove an address from a container's hosts file. This call blocks.

    Docker would miss the line, because it looks for the IPv4-mapped form.
    """

    def without_line(content: bytes) -> bytes:
        before, match, after = content.rpartition(f"\n{ip}\t".encode())  # --add-host comes first
        if not match:
            return content
        _, _, later_lines = after.partition(b"\n")
        return before + b"\n" + later_lines

    _edit(containers / container_id / "hosts", without_line)


def _edit(path: Path, change: Callable[[bytes], bytes]) -> None:
    """Change a file in place, because it is mounted into its container."""
    try:
        with path.open("r+b") as file:
            old = file.read(MAX_BYTES + 1)
            if len(old) > MAX_BYTES:
                return
            new = change(old)
            if new != old:
                file.seek(0)
                file.write(new.ljust(len(old), b"\n"))  # Padding keeps it valid until truncated.
                file.truncate(len(new))
    except FileNotFoundError:
        pass  # the user mounts a file of their own
    except OSError as error:
        log.warning("hosts_file.uncorrected", path=str(path), reason=str(error))
