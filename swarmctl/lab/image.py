"""Builds the busybox image that lab containers run."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path
from typing import Final

IMAGE: Final = "overswarm/busybox"
"""Name of the test image, which is built from this machine's busybox and needs no registry."""

BUSYBOX: Final = Path("/bin/busybox")
_APPLETS: Final = [
    "sh",
    "cat",
    "echo",
    "grep",
    "head",
    "hostname",
    "httpd",
    "ip",
    "ls",
    "nslookup",
    "ping",
    "sha256sum",
    "sleep",
    "wget",
]


def busybox_image(page: str) -> bytes:
    """Return a busybox root file system as a tar archive, with ``page`` in ``/www/index.html``."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name in ("bin", "www"):  # otherwise Docker makes them accessible only to root
            directory = tarfile.TarInfo(name)
            directory.type = tarfile.DIRTYPE
            directory.mode = 0o755
            archive.addfile(directory)
        archive.add(BUSYBOX, "bin/busybox")
        for name in _APPLETS:
            link = tarfile.TarInfo(f"bin/{name}")
            link.type = tarfile.SYMTYPE
            link.linkname = "busybox"
            archive.addfile(link)
        index = tarfile.TarInfo("www/index.html")
        index.size = len(page) + 1
        archive.addfile(index, io.BytesIO(f"{page}\n".encode()))
    return content.getvalue()
