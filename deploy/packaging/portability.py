"""Checks that all binaries in a directory run on RHEL 9 and Ubuntu 22.04.

Usage: ``python deploy/packaging/portability.py DIRECTORY``.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

HOST_LIBRARIES = frozenset(
    {
        *("ld-linux-x86-64.so.2", "ld-linux-aarch64.so.1"),
        *("libc.so.6", "libdl.so.2", "libm.so.6", "libpthread.so.0", "librt.so.1", "libutil.so.1"),
        *("libgcc_s.so.1", "libstdc++.so.6"),
    }
)
"""What the packages may use from the host."""

NEWEST = {"GLIBC": (2, 34), "GLIBCXX": (3, 4, 29), "CXXABI": (1, 3, 13), "GCC": (7, 0, 0)}
"""Symbol versions of RHEL 9, which has glibc 2.34 and GCC 11.

Ubuntu 22.04 has glibc 2.35 and GCC 12.
"""


def problems(directory: Path) -> Iterator[str]:
    """Yield each library or symbol version that a binary needs and a host may lack."""
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    bundled = {path.name for path in files}
    binaries = [path for path in files if not path.is_symlink() and _is_binary(path)]
    if not binaries:
        yield f"{directory} has no binaries"
    for path in binaries:
        for need in _unmet(path, bundled):
            yield f"{path.relative_to(directory)} needs {need}"


def _is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _unmet(binary: Path, bundled: set[str]) -> Iterator[str]:
    command = ["env", "LC_ALL=C", "readelf", "--wide", "--dynamic", "--version-info", str(binary)]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    for library in re.findall(r"\(NEEDED\).*\[(.+)\]", text):
        if library not in HOST_LIBRARIES and library not in bundled:
            yield library
    for section in text.partition("Version needs section")[2].split("File: ")[1:]:
        if section.split()[0] in HOST_LIBRARIES:
            yield from (name for name in re.findall(r"Name: (\S+)", section) if _is_too_new(name))


def _is_too_new(version: str) -> bool:
    numbered = re.fullmatch(r"([A-Z]+)_([\d.]+)", version)
    if numbered is None or numbered[1] not in NEWEST:
        return True  # such as GLIBC_ABI_DT_RELR
    return tuple(map(int, numbered[2].split("."))) > NEWEST[numbered[1]]


if __name__ == "__main__" and (found := list(problems(Path(sys.argv[1])))):
    sys.exit("\n".join(["error: the packages would not run on every supported host:", *found]))
