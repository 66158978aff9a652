"""Conversion of a Docker swarm with 1,000 services and 10,000 tasks.

The files are generated, at the worst moment: a snapshot with all objects, and a log of 9,999 entries after it, just before
Docker would write the next snapshot. ``SERVICES`` in the environment changes the size.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
import zlib
from pathlib import Path

from support import docker_files as files

from bench.table import Row, progress
from manager.store import Store
from swarm.api.overswarm.v1 import backup_pb2

SERVICES = int(os.environ.get("SERVICES", "1000"))
REPLICAS = 10
NODES = 100
NETWORKS = 50


def run() -> list[Row]:
    """Measure."""
    with tempfile.TemporaryDirectory(prefix="overswarm-bench-") as folder:
        progress("writing Docker's files")
        _write(Path(folder))
        progress("converting")
        began = time.perf_counter()
        report, compressed, mebibytes = _convert(folder)
        seconds = time.perf_counter() - began
    assert report["Findings"] == [], report["Findings"][:3]
    assert report["Counts"]["RunningTasks"] == SERVICES * REPLICAS
    state = backup_pb2.ClusterState.FromString(zlib.decompress(compressed))
    began = time.perf_counter()
    Store(clock_ns=lambda: 0).restore(state.index, state.snapshot)
    restoring = time.perf_counter() - began
    return [
        Row(
            what=f"read, validate and convert {SERVICES:,} services with {SERVICES * REPLICAS:,} tasks",
            value=seconds,
            unit="s",
            floor=restoring,
            floor_name="a manager loads the same state from its own snapshot",
            goal="<= 30 s",
        ),
        Row(what="peak memory of the conversion", value=mebibytes, unit="MiB", goal="<= 1024 MiB"),
    ]


def _convert(folder: str) -> tuple[dict, bytes, float]:
    """Return the report, the state and the peak memory in MiB."""
    # A child inherits its parent's peak, so a small process starts the conversion.
    measure = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True);"
        " print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss, file=sys.stderr)"
    )
    convert = [sys.executable, "-m", "manager.migrate", "--state", folder]
    result = subprocess.run(
        [sys.executable, "-c", measure, *convert], input=b"", capture_output=True, check=True
    )
    line, _, state = result.stdout.partition(b"\n")
    return json.loads(line), state, int(result.stderr.split()[-1]) / 1024


def _write(directory: Path) -> None:
    networks = [files.network(f"net{number}", number + 1) for number in range(NETWORKS)]
    nodes = [files.node(f"node{number}") for number in range(NODES)]
    services, tasks = [], []
    for number in range(SERVICES):
        network = networks[number % NETWORKS]
        service = files.service(f"service{number}", network.id, replicated={"replicas": REPLICAS})
        container = service.spec.task.container
        container.image = f"registry.example/team/service{number}:1.0@sha256:{os.urandom(32).hex()}"
        container.env.extend(f"SETTING_{each}={os.urandom(16).hex()}" for each in range(20))
        container.labels["com.docker.stack.namespace"] = network.id
        prefix = f"10.{number % NETWORKS + 1}.{number // NETWORKS + 1}"
        service.endpoint.virtual_ips.add(network_id=network.id, addr=f"{prefix}.100/16")
        services.append(service)
        for slot in range(1, REPLICAS + 1):
            node_id = nodes[len(tasks) % NODES].id
            task = files.task(service, slot, node_id=node_id, on=(network, f"{prefix}.{slot}/16"))
            task.endpoint.CopyFrom(service.endpoint)
            task.status.container.container_id = os.urandom(32).hex()
            tasks.append(task)
    log = files.Log()
    log.member(1, "m1")
    for task in tasks[1:]:
        log.add(task, action=files.UPDATE)
    everything = [*files.basics(), *nodes, *networks, *services, *tasks]
    files.write(directory, log, snapshots={1: files.snapshot_file(1, everything)})
