"""Multicast: what a copy costs, and how long a floating address is away when keepalived fails over.

The floor of a copy is a unicast datagram between two containers of the same node. The floor of a
failover is the same pair of keepalived on a plain bridge.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from netns.dataplane.test_scale import endpoints_of, raised_limits
from support.lab import discovery
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.namespaces import shell, stopwatch
from support.namespaces.groups import listeners
from support.namespaces.overlay import Overlay, network_of
from support.namespaces.packets import Pinger

from bench.table import Row, SkippedError, progress
from swarm.linux.netns import in_netns
from swarm.settings.network_options import MAX_RATE, parse_options
from swarmctl.lab.processes import wait_until

GROUP, FLOATING = "239.1.2.3", "10.79.0.100"
RECEIVERS = (10, 1000)
FAILOVERS = 5
ENDS = ((signal.SIGTERM, 1), (signal.SIGKILL, 0.3))
"""How the master ends, and keepalived's ``advert_int``.

After a crash, the backup waits for three of these.
"""


def run() -> Sequence[Row]:
    if not os.access(discovery.KEEPALIVED, os.X_OK):
        raise SkippedError("needs keepalived")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        return [*_copies(Path(folder)), *_failovers(Path(folder))]


def _copies(folder: Path) -> Iterator[Row]:
    options = parse_options(
        {"overswarm.multicast": "local", "overswarm.multicast.rate": str(MAX_RATE)}
    )
    net, directory = network_of(1, "10.7.0.0/16", options=options), str(folder / "containers")
    with contextlib.closing(Overlay(folder / "world")) as world, raised_limits():
        one, _ = world.pair(net, planes=1)
        paths = one.call(shell.create_namespaces, RECEIVERS[-1] + 1, directory)
        try:
            endpoints = endpoints_of(net, paths)
            for count in RECEIVERS:
                one.call(stopwatch.timed, "attach", endpoints[: count + 1])
                with listeners([paths[count]], GROUP) as (last,):
                    address = last.socket.getsockname()[1]
                    unicast = _send(paths[0], (str(endpoints[count].addresses[0].ip), address))
                    last.take()
                    group = _send(paths[0], (GROUP, address))
                    if len(last.take(200)) != 200:
                        raise RuntimeError(f"the last of {count} receivers has lost packets")
                what = f"one copy of a datagram to {count} containers"
                yield Row(
                    what=what, value=group / count, unit="µs", floor=unicast, floor_name="unicast"
                )
        finally:
            one.call(shell.remove_namespaces, directory)


def _send(netns: str, target: tuple[str, int]) -> float:
    """Return the microseconds of one datagram. The sender's processor does all the work."""
    durations = []
    with in_netns(netns), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for _ in range(200):
            start = time.perf_counter()
            sender.sendto(bytes(64), target)
            durations.append(time.perf_counter() - start)
    return 1e6 * statistics.median(durations)


def _failovers(folder: Path) -> Iterator[Row]:
    hosts = ("m1", "w1", "w2")
    with clean_lab("vrrp") as lab, contextlib.ExitStack() as stack:
        lab.build(hosts)
        lab.form(hosts)
        cluster = Cluster(lab)
        cluster.network("front", "--subnet", "10.79.0.0/24", "--floating", FLOATING)
        for host in hosts:
            cluster.swarm(host, "run", "-d", "--name", host, "--network", "front", "sleep", "600")
        containers = [discovery.namespace_of(lab, host, host) for host in hosts]
        world = stack.enter_context(contextlib.closing(Overlay(folder / "bridge")))
        _, plain = world.switched(count=3, planes=0)
        for number, node in enumerate(plain, 2):
            node.sh(f"ip addr flush dev eth0; ip addr add 10.79.0.{number}/24 dev eth0")
        for end, interval in ENDS:
            conf = discovery.keepalived_conf(f"{FLOATING}/24", interval=interval)
            (folder / "conf").write_text(conf)
            ours = _outages(folder, end, *containers)
            floor = _outages(folder, end, *(node.netns for node in plain))
            yield Row(
                what=(
                    f"a third host gets no answer after {end.name} to keepalived "
                    f"(advert_int {interval})"
                ),
                value=statistics.median(ours),
                best=min(ours),
                worst=max(ours),
                count=len(ours),
                unit="ms",
                floor=statistics.median(floor),
                floor_name="on a bridge",
                goal="<= 2000 ms",
            )


def _outages(folder: Path, end: signal.Signals, client: str, *members: str) -> list[float]:
    """Stop the master several times; return the longest outage of each in milliseconds."""
    with in_netns(client):
        pinger = Pinger(FLOATING)
    with pinger.socket, contextlib.ExitStack() as stack:

        def start(index: int) -> int:
            run_dir = Path(tempfile.mkdtemp(dir=folder))
            command = f"{discovery.KEEPALIVED} -nlPG -f {folder}/conf"
            return stack.enter_context(discovery.running(members[index % 2], run_dir, command)).pid

        for netns in members:  # the last master of an earlier series has left it
            _release(netns)
        master, outages = start(0), []
        wait_until(
            lambda: pinger.ping(0.1), seconds=30, what="keepalived elects no master", pause=0.05
        )
        for turn in range(1, FAILOVERS + 1):
            progress(f"failover {turn} of {FAILOVERS}")
            backup = start(turn)
            time.sleep(1.5)  # until it has heard the master
            os.kill(int(Path(f"/proc/{master}/task/{master}/children").read_text()), end)
            if end is signal.SIGKILL:  # the address ends with a container that crashes
                _release(members[(turn - 1) % 2])
            answers = [time.monotonic()]
            while time.monotonic() < answers[0] + 2.5:
                if pinger.ping(0.005):
                    answers.append(time.monotonic())
                time.sleep(0.002)
            answers.append(time.monotonic())
            outages.append(1000 * max(b - a for a, b in itertools.pairwise(answers)))
            master = backup
    return outages


def _release(netns: str) -> None:
    command = ("ip", "address", "flush", "dev", "eth0", "to", FLOATING)
    subprocess.run(["nsenter", f"--net={netns}", *command], check=True)
