"""Image archives for tests, and lab engines with a chosen kind of image store."""

from __future__ import annotations

import hashlib
import io
import json
import platform
import random
import subprocess
import tarfile
import tempfile
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

from support.application.images import Blob
from support.waiting import eventually
from swarm.images.reference import architecture_of
from swarmctl.lab import engine
from swarmctl.lab.cluster import Lab

ARCHITECTURE = architecture_of(platform.machine())


def _add(archive: tarfile.TarFile, name: str, content: bytes | Path) -> None:
    if isinstance(content, Path):
        archive.add(content.resolve(), name)
    else:
        entry = tarfile.TarInfo(name)
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))


def layer(name: str, content: bytes) -> Blob:
    """Return a layer with one file."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        _add(archive, name, content)
    return Blob.of(data.getvalue())


def large_layer(path: Path, megabytes: int) -> Blob:
    """Write a layer that cannot be compressed to ``path``."""
    noise = random.randbytes(1_000_000)
    with tarfile.open(path, mode="w") as archive:
        for number in range(megabytes):
            _add(archive, f"noise{number}", noise)
    with path.open("rb") as file:
        return Blob(hashlib.file_digest(file, "sha256").hexdigest(), file.tell(), path)


def config_of(layers: Sequence[Blob], architecture: str = ARCHITECTURE) -> Blob:
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Env": ["PATH=/bin:/usr/bin"], "Cmd": ["sleep", "9999"], "StopSignal": "KILL"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{blob.digest}" for blob in layers]},
        "history": [{"created": "2020-01-01T00:00:00Z"} for _ in layers],
    }
    return Blob.of(json.dumps(config).encode())


def write_archive(path: Path, tag: str, config: Blob, layers: Sequence[Blob]) -> None:
    """Write an image in the format of ``podman save``, which all engines can load."""
    names = [f"{blob.digest}.tar" for blob in layers]
    manifest = {"Config": f"{config.digest}.json", "RepoTags": [tag], "Layers": names}
    with tarfile.open(path, mode="w") as archive:
        for name, blob in dict(zip(names, layers, strict=True)).items():
            _add(archive, name, blob.content)
        _add(archive, manifest["Config"], config.content)
        _add(archive, "manifest.json", json.dumps([manifest]).encode())


def load_variants(
    lab: Lab, host: str, tag: str, variants: Mapping[str, Sequence[Blob]], absent: Container[str]
) -> None:
    """Load an image with layers for each architecture into containerd's store.

    ``absent`` has the digests of files to leave out, and architectures that were "not pulled".
    """
    files = {}

    def describe(kind: str, blob: Blob, *, is_pulled: bool = True) -> dict[str, object]:
        if is_pulled and blob.digest not in absent:
            files[f"blobs/sha256/{blob.digest}"] = blob.content
        media_type = f"application/vnd.oci.image.{kind}"
        return {"mediaType": media_type, "digest": f"sha256:{blob.digest}", "size": blob.size}

    def document(**fields: object) -> Blob:
        return Blob.of(json.dumps({"schemaVersion": 2, **fields}).encode())

    entries = []
    for architecture, layers in variants.items():
        add = partial(describe, is_pulled=architecture not in absent)
        manifest = document(
            config=add("config.v1+json", config_of(layers, architecture)),
            layers=[add("layer.v1.tar", blob) for blob in layers],
        )
        target = {"os": "linux", "architecture": architecture}
        entries.append({**add("manifest.v1+json", manifest), "platform": target})
    image = describe("index.v1+json", document(manifests=entries))
    image["annotations"] = {"io.containerd.image.name": f"docker.io/library/{tag}"}
    files["index.json"] = document(manifests=[image]).content
    files["oci-layout"] = b'{"imageLayoutVersion": "1.0.0"}'
    with tempfile.NamedTemporaryFile() as file:
        with tarfile.open(file.name, mode="w") as archive:
            for name, content in files.items():
                _add(archive, name, content)
        docker(lab, host, "load", "-q", "-i", file.name)


def docker(lab: Lab, host: str, *words: str) -> str:
    """Run a ``docker`` command directly against a host's Docker or Podman."""
    address = f"unix://{lab.state.engine_socket(host)}"
    result = lab.run(host, "docker", "-H", address, *words, timeout=600)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def load(
    lab: Lab, host: str, tag: str, layers: Sequence[Blob], architecture: str = ARCHITECTURE
) -> None:
    with tempfile.NamedTemporaryFile() as file:
        write_archive(Path(file.name), tag, config_of(layers, architecture), layers)
        docker(lab, host, "load", "-q", "-i", file.name)


@contextmanager
def engine_with(lab: Lab, host: str, store: str) -> Iterator[engine.DockerEngine | None]:
    """Run an engine. ``store`` is ``podman``, ``containerd``, or a driver of the classic store.

    Docker before 28 uses the classic store in place of containerd's.
    """
    with ExitStack() as stack:
        if store == "podman":
            socket = lab.state.engine_socket(host)
            command = ["podman", "system", "service", "-t", "0", f"unix://{socket}"]
            argv, environment = lab.argv(host, command)
            service = stack.enter_context(subprocess.Popen(argv, env=environment))
            stack.callback(service.kill)
            eventually(socket.exists, True)
            yield None
            return
        dockerd = engine.DockerEngine(lab, host)
        stack.callback(dockerd.destroy)
        if store == "containerd":
            dockerd.start()
        else:
            with patch.object(engine, "_prepare_storage", return_value=("--storage-driver", store)):
                dockerd.start()
        yield dockerd
