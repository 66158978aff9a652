"""Virtual addresses, the routing mesh and encryption beside a Docker swarm, in an emulated machine.

They need IPVS or ESP, which Debian's stock kernel has. The machine has one core with AES
instructions, and its clock advances one nanosecond per instruction. So the rates are per billion
instructions, and include the packets that the kernel leaves to ``ksoftirqd``. The host's load only
counts while the machine is idle. Instructions differ in cost, so the ratios are estimates.

Every host runs an engine, and so has its firewall rules. The encrypted networks are created last,
so that their IPsec policies do not affect the other paths.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path

from kernel import machine
from kernel.test_engine import CALL_SECONDS, MODPROBE, prepare_kernel
from support.docker.mixed import engine_lab, engines_in
from support.lab.cluster import Cluster
from support.lab.failover import task_netns, virtual_address
from support.namespaces import conversations

from bench import exchanges
from bench.exchanges import Route
from bench.rounds import LIMIT_VARIABLE, alternate, compare
from bench.table import Row, SkippedError, progress
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine, missing_programs, start_engines
from swarmctl.lab.processes import wait_until

TIMEOUT = 1200
ROUNDS = 31
TARGETS = (1.1, 1.1, 1.1)
PORTS = {"near": 8000, "far": 8001}
ROLES = {"near": "manager", "far": "worker"}
OURS, PEER = "Overswarm", "Docker Swarm"
ENCRYPTED_NETWORK = ("network", "create", "--driver=overlay", "--opt=encrypted", "secret")
ENCRYPTED_ROLES = {"client": "manager", "local": "manager", "remote": "worker"}
"""Where each service on the encrypted network runs."""
ENCRYPTED_TARGETS = {
    "two nodes": (1.2, 1.1, 1.0),
    "virtual address, two nodes": (1.2, 1.1, 1.0),
    "same node": (1.1, 1.05, 0.82),
}
"""Against Docker Swarm: round trips, bulk data and new connections."""


def run() -> Sequence[Row]:
    return run_emulated("bench.ipvs")


def run_emulated(
    module: str, *, count_instructions: bool = True, **variables: str
) -> Sequence[Row]:
    """Run a module in the emulated machine, and return the rows that it writes to its argument.

    With ``count_instructions``, the module must call :func:`use_aes_instructions` first.
    ``variables`` are added to its environment.
    """
    variables |= {name: os.environ[name] for name in os.environ.keys() & {LIMIT_VARIABLE}}
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    try:
        cache = machine.prepare()
    except machine.UnavailableError as error:
        raise SkippedError(f"needs an emulated machine: {error}") from error
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        guest = machine.run(
            [sys.executable, "-m", module, "/run/out/rows.json"],
            cache=cache,
            share=Path(folder),
            environment=variables,
            timeout=TIMEOUT,
            slow_clock=not count_instructions,
            count_instructions=count_instructions,
            say=sys.stderr.write,
        )
        if guest.status != 0:
            raise RuntimeError(f"the emulated machine has failed: {guest.console[-500:]}")
        return [Row.from_dict(row) for row in json.loads(Path(folder, "rows.json").read_text())]


def use_aes_instructions() -> None:
    """Load the cipher's driver. An association keeps the one that it was created with."""
    subprocess.run([MODPROBE.read_text().strip(), "aesni-intel"], check=True)


def measure() -> list[Row]:
    with engine_lab("ipvs") as lab:
        lab.forks_daemons = True  # only the kernel is measured
        lab.build(["m1", "w1"])
        lab.add_bare("client")
        start_engines(lab, ("m1", "w1"), folder=Path("/tmp"))  # for their firewall rules
        swarm, network = form_ours(lab)
        ours = _ours(lab, swarm, network)
        with engines_in(lab, ("d1", "d2"), Path("/tmp")) as engines:
            docker, network = form_theirs(*engines.values())
            theirs = _theirs(lab, docker, network, *engines.values())
            rows = []
            for path in ours:
                rows += _rows(path, {OURS: ours[path], PEER: theirs[path]}, TARGETS)
            return [*rows, *_encrypted(lab, swarm, docker, *engines.values())]


def _service(name: str) -> tuple[str, ...]:
    flags = ("--network=net", f"--constraint=node.role=={ROLES[name]}")
    return "service", "create", "-d", f"--name={name}", *flags, "-p", f"{PORTS[name]}:{PORTS[name]}"


def form_ours(lab: Lab) -> tuple[Callable[..., str], str]:
    """Form a swarm of m1 and w1; return its command line and the ID of the network ``net``."""
    progress(f"setting up {OURS}")
    cluster, manager = Cluster(lab), lab.state.require("m1").address
    swarm = partial(cluster.swarm, "m1")
    swarm("init", "--advertise-addr", manager, "--dispatcher-heartbeat=90s")
    cluster.swarm("w1", "join", "--token", lab.tokens("m1")["worker"], manager)
    return swarm, cluster.network("net")


def _ours(lab: Lab, swarm: Callable[..., str], network: str) -> dict[str, Route]:
    manager = lab.state.require("m1").address
    for name in PORTS:
        swarm(*_service(name), "--", "sleep", "3600")
    wait_until(
        lambda: swarm("service", "ls").count("1/1") == 2, seconds=30, what="no tasks", pause=1
    )
    tasks = [conversations.container_netns(lab, host, "") for host in ("m1", "w1")]
    return _routes(
        lab, manager, virtual_address(swarm("service", "inspect", "far"), network), tasks
    )


def form_theirs(manager: DockerEngine, worker: DockerEngine) -> tuple[Callable[..., str], str]:
    """Form a Docker swarm; return its command line and the ID of the network ``net``."""
    progress(f"setting up {PEER}")
    docker = partial(manager.docker, timeout=CALL_SECONDS)
    docker("swarm", "init", "--advertise-addr", manager.address, "--dispatcher-heartbeat=90s")
    token = docker("swarm", "join-token", "-q", "worker").strip()
    worker.docker("swarm", "join", "--token", token, manager.address, timeout=CALL_SECONDS)
    return docker, docker("network", "create", "-d", "overlay", "net").strip()


def _theirs(
    lab: Lab, docker: Callable[..., str], network: str, manager: DockerEngine, worker: DockerEngine
) -> dict[str, Route]:
    tasks = []
    for name in PORTS:
        docker(*_service(name), "--no-resolve-image", IMAGE, "sleep", "3600")
    for engine in (manager, worker):
        running = partial(engine.docker, "ps", "-q")
        wait_until(running, seconds=30, what=f"no task on {engine.host}", pause=2)
        tasks.append(conversations.engine_netns(engine, running().strip()))
    address = virtual_address(docker("service", "inspect", "far"), network)
    return _routes(lab, manager.address, address, tasks)


def _routes(lab: Lab, entry: str, virtual: str, tasks: Sequence[str]) -> dict[str, Route]:
    client, (near, far) = str(lab.state.netns("client")), tasks
    return {
        "virtual address, two nodes": Route(near, far, virtual),
        "mesh, task on that node": Route(client, near, entry, PORTS["near"]),
        "mesh, task on another node": Route(client, far, entry, PORTS["far"]),
    }


def _encrypted(
    lab: Lab,
    swarm: Callable[..., str],
    docker: Callable[..., str],
    manager: DockerEngine,
    worker: DockerEngine,
) -> list[Row]:
    """Connect from a task on an encrypted network to tasks on the same and on the other host."""
    progress("setting up encrypted networks")
    our_network = swarm(*ENCRYPTED_NETWORK).strip()
    their_network = docker(*ENCRYPTED_NETWORK).strip()
    for name, role in ENCRYPTED_ROLES.items():
        flags = (f"--name={name}", "--network=secret", f"--constraint=node.role=={role}")
        swarm("service", "create", "-d", *flags, "--", "sleep", "3600")
        docker("service", "create", "-d", *flags, "--no-resolve-image", IMAGE, "sleep", "3600")
    our_tasks = []
    their_tasks = []
    for name, role in ENCRYPTED_ROLES.items():
        host, engine = ("m1", manager) if role == "manager" else ("w1", worker)
        our_tasks.append(task_netns(lab, host, name))
        running = partial(engine.docker, "ps", "-q", f"--filter=name={name}", timeout=CALL_SECONDS)
        wait_until(running, seconds=30, what=f"no task on {engine.host}", pause=2)
        their_tasks.append(conversations.engine_netns(engine, running().strip()))
    ours = _encrypted_routes(swarm, our_network, *our_tasks)
    theirs = _encrypted_routes(docker, their_network, *their_tasks)
    exchanges.BULK = 1 << 19  # batches that take about as long as the others
    rows = []
    for path, targets in ENCRYPTED_TARGETS.items():
        rows += _rows(f"encrypted, {path}", {OURS: ours[path], PEER: theirs[path]}, targets)
    for name, host, routes in ((OURS, "m1", ours), (PEER, "d1", theirs)):
        before = _esp_bytes(lab, host)
        with routes["two nodes"].open() as conversation:
            exchanges.bulk(conversation)
        if _esp_bytes(lab, host) - before < exchanges.BULK:
            raise RuntimeError(f"{name} has not encrypted the traffic")
    return rows


def _encrypted_routes(
    command: Callable[..., str], network: str, client: str, local: str, remote: str
) -> dict[str, Route]:
    virtual = virtual_address(command("service", "inspect", "remote"), network)
    return {
        "two nodes": Route(client, remote, _address(remote)),
        "virtual address, two nodes": Route(client, remote, virtual),
        "same node": Route(client, local, _address(local)),
    }


def _address(netns: str) -> str:
    """Return the address of a task on its only overlay network."""
    return re.findall(r"inet (10\.[\d.]+)/", _ip(netns, "-4", "address"))[0]


def _esp_bytes(lab: Lab, host: str) -> int:
    """Return the bytes that have passed through a host's security associations."""
    ours = lab.state.run_dir(host) / "netns/ipsec"
    netns = ours if ours.exists() else lab.state.netns(host)
    states = _ip(str(netns), "-statistics", "xfrm", "state")
    return sum(map(int, re.findall(r"lifetime current:\s+(\d+)\(bytes\)", states)))


def _ip(netns: str, *words: str) -> str:
    command = ["nsenter", f"--net={netns}", "ip", *words]
    return subprocess.check_output(command, text=True, timeout=CALL_SECONDS)


@contextmanager
def _before_other_processes() -> Iterator[None]:
    """Keep the daemons off the only core, whose instructions the clock counts."""
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def _rows(path: str, routes: Mapping[str, Route], targets: Sequence[float]) -> Iterator[Row]:
    for name, route in routes.items():
        wait_until(partial(exchanges.connects, route), seconds=10, what=f"{name} fails: {path}")
    progress(path)
    for (what, unit, step), target in zip(exchanges.WORKLOADS, targets, strict=True):
        steps = {name: partial(step, route, time.perf_counter) for name, route in routes.items()}
        with _before_other_processes():
            rates = alternate(steps, ROUNDS)
        title = f"emulated, {path}, {what}"
        yield compare(title, rates[OURS], rates[PEER], unit=unit, peer=PEER, target=target)


if __name__ == "__main__":  # in the emulated machine
    prepare_kernel()
    use_aes_instructions()
    exchanges.ROUND_TRIPS, exchanges.CONNECTIONS, exchanges.BULK = 50, 15, 1 << 20
    Path(sys.argv[1]).write_text(json.dumps([asdict(row) for row in measure()]))
