"""Lists the software that the packages bundle, with versions and licences.

Usage: ``python deploy/packaging/bundled.py CONDA_META DEBIAN_DOCS TREE``.

Writes ``TREE/BUNDLED``, and copies the licences of the conda and Debian packages to
``TREE/share/licenses``.
"""

from __future__ import annotations

import email
import json
import re
import shutil
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from cryptography.hazmat.backends.openssl.backend import backend

HEADER = """\
Overswarm bundles the following software. The licence texts are beside this file, in share/licenses for conda-forge
and Debian, and in lib/python*/site-packages/*.dist-info for PyPI. The source code of the libraries from Debian is at
https://snapshot.debian.org/binary/NAME/; you may replace them in lib/.
"""  # noqa: E501

LINKED = {
    "cffi": "libffi (MIT)",
    "cryptography": f"OpenSSL {backend.openssl_version_text().split()[1]} (Apache-2.0)",
    "google-crc32c": "crc32c (BSD-3-Clause)",
    "google-re2": "RE2 and pybind11 (BSD-3-Clause), Abseil (Apache-2.0)",
    "grpcio": (
        "BoringSSL and Abseil (Apache-2.0), c-ares (MIT), RE2 and upb (BSD-3-Clause), zlib (Zlib)"
    ),
    "aiohttp": "llhttp (MIT)",
    "pynacl": "libsodium (ISC)",
    "pyyaml": "libyaml (MIT)",
    "uvloop": "libuv (MIT)",
}
"""The C libraries inside wheels."""

DEBIAN_LICENCES = {
    "libbpf1": "LGPL-2.1-only OR BSD-2-Clause",
    "libelf1": "LGPL-3.0-or-later OR GPL-2.0-or-later",
}

Row = tuple[str, str, str, str, str]


def from_conda(records: Path) -> Iterator[Row]:
    for path in sorted(records.glob("*/index.json")):
        record = json.loads(path.read_text())
        yield record["name"], record["version"], "conda-forge", record["license"], ""


def from_debian(documents: Path) -> Iterator[Row]:
    for path in sorted(documents.glob("*/control")):
        name, version = path.parent.name, email.message_from_bytes(path.read_bytes())["Version"]
        yield name, version, "Debian", DEBIAN_LICENCES[name], ""


def copy_debian_licences(notice: Path, target: Path) -> None:
    """Copy a copyright file with the texts that it refers to, which only Debian's hosts have."""
    target.mkdir(parents=True)
    for path in {notice, *re.findall(r"/usr/share/common-licenses/[\w.-]*\w", notice.read_text())}:
        shutil.copy(path, target)


def from_pypi(site: Path) -> Iterator[Row]:
    for wheel in metadata.distributions(path=[str(site)]):
        name = wheel.name.lower().replace("_", "-")
        if name != "overswarm":
            yield name, wheel.version, "PyPI", licence(wheel), LINKED.get(name, "")


def licence(wheel: metadata.Distribution) -> str:
    """Return the name of a wheel's licence, from the most precise field that has one."""
    fields = wheel.metadata
    classifiers = [
        line.rpartition(" :: ")[2]
        for line in fields.get_all("Classifier", [])
        if line.startswith("License ::")
    ]
    for name in (fields.get("License-Expression"), fields.get("License"), ", ".join(classifiers)):
        if name and "\n" not in name:
            return name
    files = [path for path in wheel.files or () if path.name.startswith("LICENSE")]
    if not files:
        sys.exit(f"error: {wheel.name} names no licence, so it cannot be bundled")
    return f"see its file {files[0].name}"


def main() -> None:
    records, documents, tree = map(Path, sys.argv[1:])
    (site,) = tree.glob("lib/python*/site-packages")
    rows = [("NAME", "VERSION", "FROM", "LICENCE", "INCLUDES")]
    rows += [*from_conda(records), *from_debian(documents), *sorted(from_pypi(site))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    (tree / "BUNDLED").write_text("\n".join([HEADER, *lines, ""]))
    for texts in records.glob("*/licenses"):
        shutil.copytree(texts, tree / "share" / "licenses" / texts.parent.name)
    for notice in documents.glob("*/copyright"):
        copy_debian_licences(notice, tree / "share" / "licenses" / notice.parent.name)


if __name__ == "__main__":
    main()
