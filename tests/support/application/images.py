"""Equivalents of the example's images, from the layers of ``deploy/testing/prepare-images.sh``."""

from __future__ import annotations

import functools
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
EXAMPLE = DEPLOY / "examples/shop"
BROKEN = "broken"
"""A release of the web application with a syntax error. Its server listens before it notices."""

_PATH = "PATH=/usr/bin"


@dataclass(frozen=True)
class Blob:
    digest: str
    size: int
    content: bytes | Path

    @classmethod
    def of(cls, content: bytes) -> Blob:
        return cls(hashlib.sha256(content).hexdigest(), len(content), content)


@dataclass(frozen=True)
class Image:
    layers: list[Blob]
    config: dict[str, object]


@functools.cache
def cache() -> Path:
    """Return the directory with the layers, and build them if this machine has not yet."""
    if built := os.environ.get("SWARM_IMAGE_LAYERS"):  # an emulated machine cannot build them
        return Path(built)
    script = DEPLOY / "testing/prepare-images.sh"
    return Path(subprocess.check_output(["bash", script], text=True).strip())


def busybox() -> Image:
    return Image(_layers("base"), {"Env": [_PATH], "Cmd": ["sh"]})


def traefik() -> Image:
    return Image(_layers("base", "traefik"), {"Env": [_PATH], "Entrypoint": ["traefik"]})


def postgres() -> Image:
    entrypoint = Path(__file__).with_name("postgres-entrypoint.sh").read_bytes()
    data = "/var/lib/postgresql/data"
    config = {
        "Env": [_PATH, f"PGDATA={data}"],
        "Entrypoint": ["docker-entrypoint.sh"],
        "Cmd": ["postgres"],
        "Volumes": {data: {}},
        "StopSignal": "SIGINT",
    }
    top = _layer_with({"usr/bin/docker-entrypoint.sh": entrypoint})
    return Image([*_layers("base", "postgres"), top], config)


def web(release: str) -> Image:
    """Return what the example's Dockerfile builds. Its answers name the ``release``."""
    dockerfile = web_dockerfile()
    source = (EXAMPLE / "web/shop.py").read_text() + ("(" if release == BROKEN else "")
    config = {
        "Env": [_PATH, f"RELEASE={release}"],
        "Cmd": json.loads(dockerfile["CMD"]),
        "User": dockerfile["USER"],
        "WorkingDir": dockerfile["WORKDIR"],
    }
    schema = (EXAMPLE / "web/schema.sql").read_bytes()
    top = _layer_with({"app/shop.py": source.encode(), "app/schema.sql": schema})
    return Image([*_layers("base", "python"), top], config)


def python() -> Image:
    """Return a base image on which the example's Dockerfile builds unchanged and offline.

    It has pip, and the wheels that the Dockerfile installs, which are downloaded from PyPI.
    """
    requirements = re.findall(r'"(.*?)"', web_dockerfile()["RUN"])
    files = {"usr/bin/pip": b'#!/bin/sh\nexec python3 "$(echo /wheels/pip-*)/pip" "$@"\n'}
    with tempfile.TemporaryDirectory() as directory:
        # The image has the distribution's Python, which need not be the one that runs the tests.
        pip = (sys.executable, "-m", "pip", "--python=/usr/bin/python3", "--quiet")
        download = ("download", "--only-binary=:all:", f"--dest={directory}")
        subprocess.run([*pip, *download, "pip", *requirements], check=True)
        for wheel in Path(directory).iterdir():
            files[f"wheels/{wheel.name}"] = wheel.read_bytes()
    # Only the wheels link to the first two. glibc loads the last if a thread outlasts pip's exit.
    for name in ("libpthread.so.0", "libdl.so.2", "libgcc_s.so.1"):
        library = f"usr/lib/x86_64-linux-gnu/{name}"
        files[library] = Path("/", library).read_bytes()
    variables = [
        "PATH=/usr/local/bin:/usr/bin",
        "PIP_NO_INDEX=1",
        "PIP_FIND_LINKS=/wheels",
        "PIP_BREAK_SYSTEM_PACKAGES=1",
    ]
    return Image([*_layers("base", "python"), _layer_with(files)], {"Env": variables})


def web_dockerfile() -> dict[str, str]:
    """Return the arguments of each instruction in the example's Dockerfile."""
    return dict(re.findall(r"(?m)^([A-Z]+) (.*)", (EXAMPLE / "web/Dockerfile").read_text()))


def _layers(*names: str) -> list[Blob]:
    lines = (cache() / "SHA256SUMS").read_text().splitlines()
    digests = {name: digest for digest, name in map(str.split, lines)}
    paths = [cache() / f"{name}.tar" for name in names]
    return [Blob(digests[path.name], path.stat().st_size, path) for path in paths]


def _layer_with(files: dict[str, bytes]) -> Blob:
    parents = {parent for path in files for parent in Path(path).parents[:-1]}
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        for parent in sorted(parents):
            directory = tarfile.TarInfo(str(parent))
            directory.type, directory.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(directory)
        for path, content in files.items():
            file = tarfile.TarInfo(path)
            file.size, file.mode = len(content), 0o755
            archive.addfile(file, io.BytesIO(content))
    return Blob.of(layer.getvalue())
