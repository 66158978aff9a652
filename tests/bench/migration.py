"""The interruptions while a Docker swarm of three hosts migrates.

Each host is a manager with a firewall, a task, a proxy with Docker's socket, and a standalone
client. Clients try every 50 ms. The peer is a restart of Docker on one of these hosts.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise, product, takewhile
from pathlib import Path

from support.docker.docker_swarm import DockerSwarm, docker_swarm

from bench.table import Row, progress
from swarm.linux.netns import in_netns

ATTEMPT_SECONDS = 0.2
MAX_SECONDS = 180
AFTERMATH_SECONDS = 10
"""Docker's nodes drop the records of a killed engine some seconds later."""
HOSTS = ("m1", "m2", "m3")

Probe = tuple[Path, Callable[[], None]]


def run() -> list[Row]:
    progress("starting a Docker swarm")
    with docker_swarm("bmig", managers=HOSTS, daemons=HOSTS) as swarm:
        _deploy(swarm)
        state = swarm.mixed.cluster.lab.state

        def port(host: str, number: int) -> Probe:
            return state.underlay_netns, partial(_fetch, swarm[host].address, number)

        def path(source: str, target: str) -> Probe:
            netns = swarm[source].process_directory(f"client-{source}") / "ns/net"
            return netns, lambda: _fetch(_resolve(f"on-{target}"), 8080)

        progress("restarting Docker")
        with _gaps({"restart": port("m3", 5432)}) as peer:
            swarm["m3"].stop()
            swarm["m3"].start()
        swarm.await_ready_to_migrate(proxy=3, mesh=1, **{f"on-{host}": 1 for host in HOSTS})
        for host in HOSTS:
            swarm.mixed.idle(host, f"client-{host}", "blue")
        probes = {("path", *pair): path(*pair) for pair in product(HOSTS, repeat=2)}
        probes |= {(number, host): port(host, number) for host in HOSTS for number in (80, 5432)}
        longest = defaultdict(float)
        for host in HOSTS:
            progress(f"migrating {host}")
            with _gaps(probes) as gaps:
                mesh_gap = _migrate(swarm, host, port(host, 8000))
                if host != HOSTS[0]:
                    swarm.ours("node", "promote", host)
                    swarm.migrate(host)
            gaps[8000, host] = mesh_gap
            progress(", ".join(f"{key}: {gap:.1f} s" for key, gap in gaps.items() if gap > 1))
            for (kind, *_), gap in gaps.items():
                longest[kind] = max(longest[kind], gap)
    row = partial(Row, unit="s", floor=peer["restart"], floor_name="a task when Docker restarts")
    return [
        row(what="a container cannot reach a task by name", value=longest["path"], goal="<= 5 s"),
        row(what="a port of the routing mesh is away", value=longest[8000], goal="<= 10 s"),
        row(what="a host-mode port is away", value=longest[5432], goal="<= 10 s"),
        row(what="the port of a proxy with the socket is away", value=longest[80], goal="<= 10 s"),
    ]


def _deploy(swarm: DockerSwarm) -> None:
    swarm.raise_firewalls()
    swarm["m1"].docker("network", "create", "-d", "overlay", "--attachable", "blue")
    for host in HOSTS:
        placement = f"--constraint=node.hostname=={host}"
        swarm.service(
            f"on-{host}", "--network=blue", placement, "-pmode=host,published=5432,target=8080"
        )
    path = str(swarm["m1"].socket).replace("/m1/", "/{{.Node.Hostname}}/")
    mount = f"--mount=type=bind,src={path},dst=/docker.sock"
    swarm.service(
        "proxy", "--mode=global", "--network=blue", mount, "-pmode=host,published=80,target=8080"
    )
    swarm.service("mesh", "--endpoint-mode=vip", "-p8000:8080", "--constraint=node.hostname==m1")
    swarm.await_running(proxy=3, mesh=1)


def _migrate(swarm: DockerSwarm, host: str, mesh: Probe) -> float:
    """Return the mesh's gap. Docker's needs IPVS, so it counts from the step that would end it."""
    command, environment = swarm.mixed.cluster.lab.argv(host, ["swarm", "migrate"])
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        lines = list(takewhile(lambda line: "out of swarm mode" not in line, process.stdout))
        with _gaps({"mesh": mesh}, is_served=False) as gaps:
            lines += process.stdout
    assert process.returncode == 0, lines
    return gaps["mesh"]


@contextlib.contextmanager
def _gaps(probes: dict[object, Probe], *, is_served: bool = True) -> Iterator[dict]:
    """After the block, the result has each probe's longest time without a success."""
    gaps, stop = {}, threading.Event()
    stop.set()
    for probe in probes.values() if is_served else ():
        _successes(*probe, stop)
    stop.clear()
    began = time.monotonic()
    with ThreadPoolExecutor(len(probes)) as pool:
        watchers = {key: pool.submit(_successes, *probe, stop) for key, probe in probes.items()}
        try:
            yield gaps
            time.sleep(AFTERMATH_SECONDS if is_served else 0)
        finally:
            stop.set()
    gaps.update({key: _longest_gap(began, watcher.result()) for key, watcher in watchers.items()})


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
            time.sleep(0.05)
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
    if answer[6:8] == bytes(2):
        raise OSError("no address")
    return socket.inet_ntoa(answer[-4:])


def _fetch(address: str, port: int) -> None:
    with socket.create_connection((address, port), ATTEMPT_SECONDS) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        if not client.recv(64).startswith(b"HTTP/"):
            raise OSError("no page")
