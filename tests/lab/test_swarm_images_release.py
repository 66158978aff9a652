"""Images from the managers: a very large one, and many releases."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.application.images import Blob
from support.docker.buildx import install_buildx
from support.docker.image_stores import docker, engine_with, large_layer, load
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.waiting import eventually

from swarmctl.lab import processes
from swarmctl.lab.engine import DockerEngine
from swarmctl.lab.image import IMAGE, busybox_image

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

MAX_GROWTH_MIB = 48
RELEASE_MB = 30
GROWING = """
name: growing
services:
  web:
    build: .
    command: sleep 1000
    stop_signal: KILL
    deploy: {update_config: {monitor: 100ms}}
"""


def tasks(cluster, service, host="m1"):
    form = "--format={{.Node}} {{.CurrentState}} {{.Error}}"
    return cluster.swarm(host, "service", "ps", "--no-trunc", form, service)


def peak_memory(lab):
    """Return the highest resident size so far of each daemon process, in MiB."""
    peaks = {}
    for host in lab.state.hosts:
        for module in ("agent", "manager", "swarmctl.engineapi"):
            for pid in processes.find_module(lab.state, host, module):
                status = Path(f"/proc/{pid}/status").read_text()
                peaks[host, module, pid] = int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10
    return peaks


def test_the_distributions_docker_runs_an_image_with_zstd_layers():
    plain = Blob.of(busybox_image("unpacked"))
    packed = subprocess.run(["zstd"], input=plain.content, capture_output=True, check=True).stdout
    with engine_lab("zstd") as lab, ExitStack() as engines:
        cluster = Cluster(lab)
        lab.build(["m1", "w1"])
        engines.enter_context(engine_with(lab, "m1", "containerd"))
        old = DockerEngine(lab, "w1", program="/usr/sbin/dockerd")
        engines.callback(old.destroy)
        old.start()
        lab.form(["m1", "w1"])
        load(lab, "m1", "packed:latest", [Blob(plain.digest, plain.size, packed)])
        image = cluster.swarm("m1", "image", "push", "packed").strip()
        assert (lab.state.state_dir("m1") / "images/blobs" / Blob.of(packed).digest).exists()
        cluster.swarm("m1", "service", "create", "--name=app", "--replicas=0", f"--image={image}")
        page = cluster.swarm("m1", "service", "run", "app.w1", "cat", "/www/index.html")
        assert page.strip() == "unpacked"


@pytest.mark.timeout(1800)
def test_memory_stays_flat_with_an_image_of_two_gigabytes(tmp_path, record_property):
    def deploy(name, megabytes):
        noise = large_layer(tmp_path / "layer", megabytes)
        load(lab, "m1", f"{name}:latest", [Blob.of(busybox_image("")), noise])
        noise.content.unlink()
        pushed = lab.run("m1", "swarm", "image", "push", name, timeout=900)
        assert pushed.returncode == 0, pushed.stderr
        assert "Warning" not in pushed.stderr
        options = (f"--name={name}", "--constraint=node.hostname==m2")
        cluster.swarm("m1", "service", "create", *options, f"--image={pushed.stdout.strip()}")
        eventually(lambda: tasks(cluster, name), lambda text: "Running" in text, seconds=900)
        assert len(tasks(cluster, name).splitlines()) == 1
        return peak_memory(lab)

    with engine_lab("big") as lab:
        cluster = Cluster(lab)
        lab.build(["m1", "m2"])
        with engine_with(lab, "m1", "containerd"), engine_with(lab, "m2", "containerd"):
            lab.form(["m1", "m2"])
            before = deploy("small", 1)
            after = deploy("large", 2000)
    growth = {process: after[process] - peak for process, peak in before.items()}
    record_property("growth in MiB", growth)
    assert max(growth.values()) <= MAX_GROWTH_MIB


def megabytes_in(directory):
    usage = subprocess.run(["du", "-sxB1MB", directory], capture_output=True, check=False)
    return int(usage.stdout.split()[0])


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("store", "builder"),
    [("containerd", "buildx"), ("overlay2", "buildx"), ("overlay2", "classic")],
)
def test_disk_use_stops_growing_with_releases(
    store, builder, tmp_path, monkeypatch, record_property
):
    if builder == "buildx":
        monkeypatch.setenv("DOCKER_CONFIG", install_buildx(tmp_path / "docker"))
    (tmp_path / "compose.yaml").write_text(GROWING)
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY noise /\nWORKDIR /www\n")
    with engine_lab("grow") as lab:
        lab.build(["m1"])
        with engine_with(lab, "m1", store) as engine:
            lab.form(["m1"])
            usage = {}
            for number in range(1, 31):
                (tmp_path / "noise").write_bytes(os.urandom(RELEASE_MB * 1_000_000))
                result = lab.run("m1", "env", "-C", str(tmp_path), "swarm", "deploy", timeout=240)
                assert result.returncode == 0, result.stderr
                assert "may remain" not in result.stderr
                if number == 1:
                    docker(lab, "m1", "tag", "growing-web", "mine")
                if number % 10 == 0:
                    with_cache = megabytes_in(engine.folder / "data")
                    docker(lab, "m1", "builder", "prune", "--all", "--force")
                    stored = megabytes_in(lab.state.state_dir("m1") / "images")
                    usage[number] = (stored, megabytes_in(engine.folder / "data"))
                    record_property(
                        f"managers, engine, with cache {number}", (*usage[number], with_cache)
                    )
            assert docker(lab, "m1", "run", "--rm", "--network=none", "mine", "ls", "/noise")
    stored, in_engine = usage[30]
    assert 3 * RELEASE_MB <= stored < 4 * RELEASE_MB
    # An ended task may not have been removed yet, and containerd keeps a layer in two forms.
    assert in_engine < usage[10][1] + 3 * RELEASE_MB, usage
