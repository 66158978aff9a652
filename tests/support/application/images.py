"""Equivalents of the example's images, from the layers of ``deploy/testing/prepare-images.sh``."""

from __future__ import annotations

import functools
import hashlib
import io
import json
import re
import subprocess
import tarfile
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
    script = DEPLOY / "testing/prepare-images.sh"
    return Path(subprocess.check_output(["bash", script], text=True).strip())


def busybox() -> Image:
    return Image(_layers("base"), {"Env": [_PATH], "Cmd": ["sh"]})


def traefik() -> Image:
    return Image(_layers("base", "traefik"), {"Env": [_PATH], "Entrypoint": ["traefik"]})


def postgres() -> Image:
    entrypoint = Path(__file__).with_name("postgres-entrypoint.sh").read_text()
    data = "/var/lib/postgresql/data"
    config = {
        "Env": [_PATH, f"PGDATA={data}"],
        "Entrypoint": ["docker-entrypoint.sh"],
        "Cmd": ["postgres"],
        "Volumes": {data: {}},
        "StopSignal": "SIGINT",
    }
    top = _layer_with("usr/bin/docker-entrypoint.sh", entrypoint)
    return Image([*_layers("base", "postgres"), top], config)


def web(release: str) -> Image:
    """Return what the example's Dockerfile builds. Its answers name the ``release``."""
    dockerfile = dict(re.findall(r"(?m)^([A-Z]+) (.*)", (EXAMPLE / "web/Dockerfile").read_text()))
    source = (EXAMPLE / "web/shop.py").read_text() + ("(" if release == BROKEN else "")
    config = {
        "Env": [_PATH, f"RELEASE={release}"],
        "Cmd": json.loads(dockerfile["CMD"]),
        "User": dockerfile["USER"],
        "WorkingDir": dockerfile["WORKDIR"],
    }
    return Image([*_layers("base", "python"), _layer_with("app/shop.py", source)], config)


def _layers(*names: str) -> list[Blob]:
    lines = (cache() / "SHA256SUMS").read_text().splitlines()
    digests = {name: digest for digest, name in map(str.split, lines)}
    paths = [cache() / f"{name}.tar" for name in names]
    return [Blob(digests[path.name], path.stat().st_size, path) for path in paths]


def _layer_with(path: str, text: str) -> Blob:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for parent in reversed(Path(path).parents[:-1]):
            directory = tarfile.TarInfo(str(parent))
            directory.type, directory.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(directory)
        file = tarfile.TarInfo(path)
        file.size, file.mode = len(text.encode()), 0o755
        archive.addfile(file, io.BytesIO(text.encode()))
    return Blob.of(content.getvalue())
