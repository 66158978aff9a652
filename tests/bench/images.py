"""Deploying an image through the managers, and through a registry on the same network.

Each measurement lasts from the start of the push on a manager until a task runs on a worker. All
layers are new in the first round, and only the top one in the others.
"""

from __future__ import annotations

import gzip
import os
import time
from collections.abc import Sequence
from functools import partial

from support.application import images, registry
from support.application.images import Blob
from support.docker.image_stores import docker, engine_with, layer, load
from support.docker.mixed import engine_lab
from support.waiting import wait_until

from bench.rounds import alternate, compare_times
from bench.table import Row, SkippedError, progress
from swarm.model import TaskState
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import missing_programs

STORES = {"containerd": "containerd's store", "overlay2": "classic store"}
ROUNDS = 8
TARGET = 1 / 1.5
"""A change may take 1.5 times as long as with a registry."""


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    return [row for store in STORES for row in _measure(store)]


def _measure(store: str) -> list[Row]:
    with engine_lab("bimg") as lab:
        lab.build(["m1", "w1"])
        with (
            engine_with(lab, "m1", store),
            engine_with(lab, "w1", store),
            registry.Registry(lab.state),
        ):
            lab.form(["m1", "w1"])
            login = ("login", "-u", registry.USER, "-p", registry.PASSWORD, registry.ADDRESS)
            _run(lab, "docker", *login)
            base = _base_layers(store)
            ways = {
                way: partial(_round, lab, _unique(base, way, store), way)
                for way in ("swarm", "docker")
            }
            first = {way: deploy() for way, deploy in ways.items()}
            changes = alternate(ways, ROUNDS)
    name = STORES[store]
    return [
        Row(
            what=f"{name}: first deployment, one round",
            value=first["swarm"],
            unit="s",
            floor=first["docker"],
            floor_name="registry",
        ),
        compare_times(
            f"{name}: change of 1 MB",
            changes["swarm"],
            changes["docker"],
            peer="registry",
            target=TARGET,
        ),
    ]


def _base_layers(store: str) -> list[tuple[bytes, bytes]]:
    """Return the layers of the example's web application, both plain and as they are stored."""
    contents = [blob.content.read_bytes() for blob in images.web("1").layers[:-1]]
    progress(f"the image has {sum(map(len, contents)) / 1e6:.0f} MB")
    return [(content, _stored(content, store)) for content in contents]


def _stored(content: bytes, store: str) -> bytes:
    """Compress a layer for containerd's store, as a build or a pull would have."""
    return gzip.compress(content, 6) if store == "containerd" else content


def _unique(base: list[tuple[bytes, bytes]], name: str, store: str) -> list[Blob]:
    """Give layers new digests, by putting the header of an empty file in front of each."""
    header = layer(name, b"").content[:512]
    layers = []
    for content, stored in base:
        unique = Blob.of(header + content)
        layers.append(Blob(unique.digest, unique.size, _stored(header, store) + stored))
    return layers


def _round(lab: Lab, base: list[Blob], way: str) -> float:
    tag = f"{registry.ADDRESS}/{way}:{os.urandom(4).hex()}"
    load(lab, "m1", tag, [*base, layer("change", os.urandom(1_000_000))])
    os.sync()
    seconds = _deploy(lab, tag, way)
    progress(f"{way} image push: {seconds:.2f} s")
    return seconds


def _deploy(lab: Lab, tag: str, way: str) -> float:
    began = time.monotonic()
    image = _run(lab, way, "image", "push", "-q", tag)
    options = ("-d", "--with-registry-auth", "--constraint=node.role==worker")
    service = _run(lab, "docker", "service", "create", *options, image)
    with lab.client("m1") as client:
        tasks = partial(client.tasks, service_ids=[service])
        wait_until(
            lambda: any(task.status.state is TaskState.RUNNING for task in tasks()),
            seconds=120,
            pause=0.02,
            what=lambda: str([task.status for task in tasks()]),
        )
    seconds = time.monotonic() - began
    _run(lab, "docker", "service", "rm", service)
    wait_until(lambda: not docker(lab, "w1", "ps", "-aq"), seconds=60, what="the task stays")
    return seconds


def _run(lab: Lab, *argv: str) -> str:
    """Run a command on the manager as a new process, so that its start-up time counts."""
    config = f"DOCKER_CONFIG={lab.state.state_root / 'docker-config'}"
    result = lab.run("m1", "env", config, *argv, timeout=300)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()
