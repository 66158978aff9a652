"""Migration from Docker: the interruption on a swarm of one host, and the conversion of 10,000 tasks.

The host has four tasks and a standalone container. Clients try every 20 ms.

For the conversion, the files are generated, at the worst moment: a snapshot with all objects, and a log of 9,999 entries after it, just before
Docker would write the next snapshot. ``SERVICES`` in the environment changes the size.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

from support import docker_files as files
from support.docker_swarm import docker_swarm

from bench.table import Row, progress
from manager.store import Store
from swarm.api.overswarm.v1 import backup_pb2
from swarm.linux.netns import in_netns

SERVICES = int(os.environ.get("SERVICES", "1000"))
REPLICAS = 10
NODES = 100
NETWORKS = 50
ATTEMPT_SECONDS = 0.2
MAX_SECONDS = 180


def run() -> list[Row]:
    """Measure."""
    return [*_interruption(), *_conversion()]


def _interruption() -> list[Row]:
    progress("starting a Docker swarm")
    with docker_swarm("bmig", managers=("m1",)) as swarm:
        engine, lab = swarm["m1"], swarm.mixed.cluster.lab
        engine.docker("network", "create", "-d", "overlay", "--attachable", "blue")
        swarm.service("web", "--network", "blue", "--replicas", "2")
        swarm.service("db", "--network", "blue", "-p", "mode=host,published=5432,target=8080")
        swarm.service("mesh", "--network", "blue", "--endpoint-mode", "vip", "-p", "8000:8080")
        swarm.mixed.idle("m1", "client", "blue")
        swarm.await_ready_to_migrate(web=2, db=1, mesh=1)
        client, host = engine.process_directory("client") / "ns/net", lab.state.netns("m1")
        probes = (
            (client, lambda: _fetch(_resolve("db"), 8080)),
            (host, lambda: _fetch(engine.address, 5432)),
            (host, lambda: _fetch(engine.address, 8000)),
        )
        stop = threading.Event()
        progress("migrating")
        with ThreadPoolExecutor() as pool:
            watchers = [pool.submit(_successes, *each, stop) for each in probes]
            try:
                command, environment = lab.argv("m1", ["swarm", "migrate"])
                with subprocess.Popen(
                    command,
                    env=environment,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    text=True,
                ) as process:
                    lines = [(time.monotonic(), line) for line in process.stderr]
                assert process.returncode == 0, lines
            finally:
                stop.set()
    # Without IPVS, Docker's mesh has never answered, so the gaps count from the step that ends it.
    began = next(when for when, line in lines if "out of swarm mode" in line)
    overlay, host_port, mesh = (_longest_gap(began, each.result()) for each in watchers)
    return [
        Row(what="a container cannot reach a task by name", value=overlay, unit="s", goal="<= 5 s"),
        Row(what="a port of the routing mesh is away", value=mesh, unit="s", goal="<= 10 s"),
        Row(what="a host-mode port is away", value=host_port, unit="s", goal="<= 10 s"),
    ]


def _successes(netns: Path, attempt: Callable[[], None], stop: threading.Event) -> list[float]:
    """Return when attempts succeeded; the last one is after ``stop``."""
    times, deadline = [], time.monotonic() + MAX_SECONDS
    with in_netns(netns):
        while time.monotonic() < deadline:
            is_last = stop.is_set()
            with contextlib.suppress(OSError):
                attempt()
                times.append(time.monotonic())
                if is_last:
                    return times
            time.sleep(0.02)
    raise AssertionError(f"a client in {netns} is still not served")


def _longest_gap(began: float, times: list[float]) -> float:
    return max(
        after - before
        for before, after in pairwise([began, *(each for each in times if each > began)])
    )


def _resolve(name: str) -> str:
    question = b"\0\1\1\0\0\1" + bytes(6) + bytes([len(name)]) + name.encode() + b"\0\0\1\0\1"
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(ATTEMPT_SECONDS)
        client.sendto(question, ("127.0.0.11", 53))
        answer = client.recv(512)
    if answer[6:8] != b"\0\1":
        raise OSError("no address")
    return socket.inet_ntoa(answer[-4:])


def _fetch(address: str, port: int) -> None:
    with socket.create_connection((address, port), ATTEMPT_SECONDS) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        if not client.recv(64).startswith(b"HTTP/"):
            raise OSError("no page")


def _conversion() -> list[Row]:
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
